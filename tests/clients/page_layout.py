"""Opens status pages in Chromium on a phone without JavaScript and on a desktop, and measures their layout.

Arguments: the beginning of the paths of the screenshots, the URLs.
Prints one line of JSON for each URL and screen.
"""

import base64
import json
import pathlib
import sys
import urllib.parse

from browser import open_tab

SCREEN_WIDTHS = {"phone": 360, "desktop": 1280}

# Is null until a page has loaded that was not measured yet.
READ_SIZE = """
document.readyState === 'complete' && location.href !== 'about:blank' && !window.measured ? {
  height: document.documentElement.scrollHeight,
  bytes: ['navigation', 'resource'].flatMap((type) => performance.getEntriesByType(type))
    .reduce((sum, request) => sum + request.transferSize, 0),
} : null
"""

# Unfolds everything. A line may end after a hyphen, and inside a word that is too long for a line of a phone.
FIND_FAULTS = r"""
(() => {
  window.measured = true;
  for (const details of document.querySelectorAll('details')) details.open = true;
  const overflowing = [...document.querySelectorAll('html, nav, section, details, summary, figure, .state')]
    .filter((element) => element.scrollWidth > Math.min(element.clientWidth, screen.width) + 1)
    .map((element) => `${element.tagName} ${element.textContent.trim().slice(0, 40)}`);
  const brokenWords = [], range = document.createRange();
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    for (const word of texts.currentNode.data.matchAll(/[^\s-]{2,}/g)) {
      range.setStart(texts.currentNode, word.index);
      range.setEnd(texts.currentNode, word.index + word[0].length);
      const parts = [...range.getClientRects()].filter((part) => part.width > 0);
      const width = parts.reduce((sum, part) => sum + part.width, 0);
      if (parts.some((part) => part.top >= parts[0].bottom - 2) && width < 260) brokenWords.push(word[0]);
    }
  }
  return {overflowing, brokenWords, text: document.body.innerText};
})()
"""


def main() -> None:
    prefix, *urls = sys.argv[1:]
    with open_tab("--hide-scrollbars") as tab:
        for screen, width in SCREEN_WIDTHS.items():
            is_phone = screen == "phone"
            size = {"width": width, "height": 800, "screenWidth": width, "screenHeight": 800}
            tab.run("Emulation.setDeviceMetricsOverride", **size, deviceScaleFactor=1, mobile=is_phone)
            tab.run("Emulation.setScriptExecutionDisabled", value=is_phone)
            for url in urls:
                tab.run("Page.navigate", url=url)
                page = tab.wait_for_object(READ_SIZE)
                clip = {"x": 0, "y": 0, "width": width, "height": page["height"], "scale": 1}
                image = tab.run("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)["result"]["data"]
                name = urllib.parse.urlparse(url).path.split("/")[1] or "start"
                pathlib.Path(f"{prefix}-{name}-{screen}.png").write_bytes(base64.b64decode(image))
                print(json.dumps({"url": url, "screen": screen, **page, **tab.wait_for_object(FIND_FAULTS)}), flush=True)


main()
