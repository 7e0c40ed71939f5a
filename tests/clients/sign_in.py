"""Opens a URL in Chromium and fills in the sign-in form of oauth2-proxy once for each password.

Arguments: the address for all hosts below .test, the URL, the user, the passwords.
Prints one line of JSON for the first page, and one for the page after each attempt.
"""

import json
import sys

from browser import open_tab

# Is null until a page has loaded whose form was not submitted yet.
READ_PAGE = """
document.readyState === 'complete' && location.href !== 'about:blank' && !window.submitted
  ? {url: location.href, text: document.body.innerText, has_form: !!document.querySelector('[name=password]')} : null
"""
SUBMIT_FORM = """
((user, password) => {
  const form = document.querySelector('[name=password]').form;
  form.elements.username.value = user;
  form.elements.password.value = password;
  window.submitted = true;
  form.querySelector('button').click();
})
"""


def main() -> None:
    address, url, user, *passwords = sys.argv[1:]
    # The default certificate of the ingress is self-signed.
    with open_tab(f"--host-resolver-rules=MAP *.test {address}, MAP * ~NOTFOUND", "--ignore-certificate-errors") as tab:
        tab.run("Page.navigate", url=url)
        print(json.dumps(tab.wait_for_object(READ_PAGE)), flush=True)
        for password in passwords:
            tab.run("Runtime.evaluate", expression=f"{SUBMIT_FORM}(...{json.dumps([user, password])})")
            print(json.dumps(tab.wait_for_object(READ_PAGE)), flush=True)


main()
