// Keeps a page current: requests it again, and changes only the parts that differ.
'use strict';

const POLL_MS = 5000;
// A tab in the background only shows its title.
const HIDDEN_POLL_MS = 60000;
// Limits the requests while the node signals one change after another.
const MIN_POLL_MS = 1500;
const REQUEST_TIMEOUT_MS = 10000;
// A node that loses power closes no connection, so only the time tells that the page is out of date.
const STALE_MS = 12000;

const root = document.documentElement;
let updatedAt = Date.now(), requestedAt = Date.now();
let hasFailed = false, isRequesting = false, hasChanged = false, changes = null;

function formatTime(time, format) {
  return new Date(time).toLocaleString('en', {month: 'short', day: 'numeric', hour: '2-digit', minute: '2-digit', hourCycle: 'h23', ...format});
}

function showLocalTimes(page) {
  for (const time of page.querySelectorAll('[data-time]')) time.textContent = formatTime(time.dataset.time);
}

function setText(id, text) {
  const element = document.getElementById(id);
  if (element.textContent !== text) element.textContent = text;
}

function showFreshness() {
  const isStale = hasFailed || Date.now() - updatedAt > STALE_MS;
  root.classList.toggle('stale', isStale);
  setText('live', isStale ? 'not live' : 'live');
  const since = formatTime(updatedAt, {second: '2-digit'});
  setText('stale', isStale ? `This page is out of date since ${since}. It updates when its node answers again.` : '');
}

// A selection inside a text, such as a log, stays on the same words.
function updateText(node, text) {
  const selection = getSelection(), isSelected = selection.anchorNode === node && selection.focusNode === node;
  const [start, end] = [selection.anchorOffset, selection.focusOffset].sort((a, b) => a - b);
  const words = isSelected ? node.data.slice(start, end) : '';
  node.data = text;
  const before = text.lastIndexOf(words, start), index = before < 0 ? text.indexOf(words) : before;
  if (words && index >= 0) selection.setBaseAndExtent(node, index, node, index + words.length);
}

// Nodes with the same signature take each other's place, in their order. Only the first class tells what an element is.
function signature(node) {
  return `${node.nodeName} ${node.dataset?.key ?? (node.id || node.classList?.[0])}`;
}

// Moving a node clears its selection and its focus.
function isInUse(node) {
  return node.contains(document.activeElement) || getSelection().containsNode(node, true);
}

function updateChildren(parent, newParent) {
  const candidates = Map.groupBy(parent.childNodes, signature);
  const pairs = Array.from(newParent.childNodes, (next) => [candidates.get(signature(next))?.shift(), next]);
  for (const unused of [...candidates.values()].flat()) unused.remove();
  let place = parent.firstChild;
  for (const [node, next] of pairs) {
    if (node && node !== place && isInUse(node)) {
      while (place.nextSibling !== node) parent.append(place.nextSibling);
      parent.append(place);
      place = node;
    }
    if (node === place) place = place.nextSibling;
    else parent.insertBefore(node ?? next, place);
    if (node) updateNode(node, next);
  }
}

function updateNode(node, next) {
  if (node.matches?.('#live, #stale, noscript') || node.isEqualNode(next)) return;
  if (node.nodeType !== Node.ELEMENT_NODE) return updateText(node, next.data);
  // The user decides what is unfolded.
  for (const name of new Set([...node.getAttributeNames(), ...next.getAttributeNames()].filter((name) => name !== 'open'))) {
    const value = next.getAttribute(name);
    if (value === null) node.removeAttribute(name);
    else if (value !== node.getAttribute(name)) node.setAttribute(name, value);
  }
  updateChildren(node, next);
}

async function requestPage() {
  [isRequesting, hasChanged, requestedAt] = [true, false, Date.now()];
  try {
    const response = await fetch(location.href, {headers: {Accept: 'text/html'}, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS)});
    // The session has ended, and the page needs one.
    if (response.redirected) return location.reload();
    // This is safe: the server escapes all text from the cluster, and the Content-Security-Policy forbids inline scripts.
    const page = new DOMParser().parseFromString(await response.text(), 'text/html');
    if (!page.getElementById('live')) throw new Error('a proxy has answered instead of the node');
    showLocalTimes(page);
    document.title = page.title;
    updateNode(document.body, page.body);
    [updatedAt, hasFailed] = [Date.now(), false];
  } catch {
    hasFailed = true;
  } finally {
    isRequesting = false;
  }
}

// The signals only make an update come sooner. A hidden tab closes its stream, because a browser has six connections to a node.
function followChanges() {
  if (document.hidden || hasFailed) {
    changes?.close();
    changes = null;
  } else if (!changes) {
    changes = new EventSource('/changes');
    changes.onmessage = () => hasChanged = true;
  }
}

function tick() {
  const interval = document.hidden ? HIDDEN_POLL_MS : hasChanged ? MIN_POLL_MS : POLL_MS;
  if (!isRequesting && Math.abs(Date.now() - requestedAt) >= interval) requestPage().then(showFreshness);
  followChanges();
  showFreshness();
}

function pathOf(node) {
  return node?.parentNode ? [...pathOf(node.parentNode), [...node.parentNode.childNodes].indexOf(node)] : [];
}

// Browsers load the page again for Back and Forward, because it may contain logs and must not be cached.
function saveView() {
  const {anchorNode, anchorOffset, focusNode, focusOffset} = getSelection();
  sessionStorage[location.href] = JSON.stringify({
    folds: Object.fromEntries(Array.from(document.querySelectorAll('details[data-key]'), (fold) => [fold.dataset.key, fold.open])),
    selection: [pathOf(anchorNode), anchorOffset, pathOf(focusNode), focusOffset],
    focus: pathOf(document.activeElement),
    scrollY,
  });
}

function restoreView(view) {
  const nodeAt = (path) => path.reduce((node, index) => node?.childNodes[index], document);
  for (const fold of document.querySelectorAll('details[data-key]')) fold.open = view.folds[fold.dataset.key] ?? fold.open;
  scrollTo(0, view.scrollY);
  nodeAt(view.focus)?.focus?.({preventScroll: true});
  const [anchor, anchorOffset, focus, focusOffset] = view.selection;
  try {
    if (anchor.length) getSelection().setBaseAndExtent(nodeAt(anchor), anchorOffset, nodeAt(focus), focusOffset);
  } catch {
    // The selected text is no longer on the page.
  }
}

// Browsers offer `navigator.clipboard` only over HTTPS.
function copyCommand({target}) {
  if (!target.matches('.command button')) return;
  getSelection().selectAllChildren(target.previousElementSibling);
  if (document.execCommand('copy')) target.textContent = 'Copied';
}

root.classList.add('scripted');
showLocalTimes(document);
addEventListener('click', copyCommand);
addEventListener('pagehide', saveView);
// Otherwise the form would keep the filter with which the user has left the page.
addEventListener('pageshow', () => document.querySelector('.filter')?.reset());
addEventListener('load', () => {
  setInterval(tick, 500);
  document.addEventListener('visibilitychange', tick);
  tick();
});
if (performance.getEntriesByType('navigation')[0]?.type !== 'navigate' && sessionStorage[location.href]) {
  restoreView(JSON.parse(sessionStorage[location.href]));
}
