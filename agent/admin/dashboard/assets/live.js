// Replaces sections of the page when the node sends changes, and updates all ages every second.
'use strict';

const live = document.getElementById('live');
// Ages are relative to the node's clock, which may differ from the browser's.
const clockOffset = Date.parse(document.body.dataset.now) - Date.now();

function formatTwoUnits(first, firstUnit, second, secondUnit) {
  return first + firstUnit + (second ? second + secondUnit : '');
}

// Must give the same result as `format_duration_without_years` on the server.
function formatAge(seconds) {
  const minutes = Math.floor(seconds / 60), hours = Math.floor(seconds / 3600), days = Math.floor(seconds / 86400);
  if (seconds <= 0) return '0s';
  if (seconds < 120) return seconds + 's';
  if (seconds < 600) return formatTwoUnits(minutes, 'm', seconds % 60, 's');
  if (seconds < 10800) return minutes + 'm';
  if (seconds < 28800) return formatTwoUnits(hours, 'h', minutes % 60, 'm');
  if (seconds < 172800) return hours + 'h';
  if (seconds < 691200) return formatTwoUnits(days, 'd', hours % 24, 'h');
  return days + 'd';
}

function updateAges() {
  const now = Date.now() + clockOffset;
  for (const time of document.querySelectorAll('time[datetime]')) {
    const timestamp = Date.parse(time.dateTime);
    if (!Number.isNaN(timestamp)) time.textContent = formatAge(Math.floor((now - timestamp) / 1000));
  }
}

function showLocalTimes() {
  const format = {month: 'short', day: 'numeric', hour: '2-digit', minute: '2-digit', hourCycle: 'h23'};
  for (const time of document.querySelectorAll('[data-time]')) time.textContent = new Date(time.dataset.time).toLocaleString('en', format);
}

// Browsers offer `navigator.clipboard` only over HTTPS.
function copyCommand({target}) {
  if (!target.matches('.command button')) return;
  getSelection().selectAllChildren(target.previousElementSibling);
  if (!document.execCommand('copy')) return;
  target.textContent = 'Copied';
  setTimeout(() => target.textContent = 'Copy', 2000);
}

function showConnectionState(state, text) {
  if (live.className !== state) {
    live.className = state;
    live.textContent = text;
  }
}

function replaceSection(id, html) {
  const section = document.getElementById(id);
  const isOpen = new Map(Array.from(section.querySelectorAll('details'), (details) => [details.dataset.key, details.open]));
  // Keys are unique only within a section.
  const focusedKey = section.contains(document.activeElement) ? document.activeElement.closest('details')?.dataset.key : null;
  // This is safe: the server escapes all text from the cluster, and the Content-Security-Policy forbids
  // inline scripts.
  section.innerHTML = html;
  for (const details of section.querySelectorAll('details')) {
    details.open = isOpen.get(details.dataset.key) ?? details.open;
    if (details.dataset.key === focusedKey) details.querySelector('summary').focus({preventScroll: true});
  }
  updateAges();
  showLocalTimes();
  const problemCount = document.getElementById('problem-count')?.textContent;
  document.title = (problemCount ? `(${problemCount}) ` : '') + document.title.replace(/^\(\d+\) /, '');
}

// All viewers get the same events, without the messages that need a sign-in. A page with a filter or a session takes them
// as a signal to request its own content again.
let isReloadScheduled = false;
function scheduleReload() {
  if (isReloadScheduled) return;
  isReloadScheduled = true;
  setTimeout(async () => {
    isReloadScheduled = false;
    const response = await fetch(location.href).catch(() => null);
    if (!response?.ok) return;
    const page = new DOMParser().parseFromString(await response.text(), 'text/html');
    document.body.toggleAttribute('data-signed-in', 'signedIn' in page.body.dataset);
    for (const section of page.querySelectorAll('main > section')) replaceSection(section.id, section.innerHTML);
  }, 2000);
}

function openEventStream() {
  const source = new EventSource('/events');
  source.onopen = () => showConnectionState('on', 'live');
  source.onerror = () => {
    if (source.readyState === EventSource.CLOSED) {
      showConnectionState('off', 'not live; trying again');
      setTimeout(openEventStream, 30000);
    } else {
      showConnectionState('off', 'no connection to this node');
    }
  };
  const hasOwnContent = 'filtered' in document.body.dataset || 'signedIn' in document.body.dataset;
  for (const {id, tagName} of document.querySelectorAll('#alerts, #headline, main > section')) {
    const mustReload = hasOwnContent && tagName === 'SECTION';
    source.addEventListener(id, (event) => mustReload ? scheduleReload() : replaceSection(id, event.data));
  }
}

document.body.classList.add('scripted');
addEventListener('click', copyCommand);
showLocalTimes();
setInterval(updateAges, 1000);
// The first events contain all sections again, which would delay the first paint.
addEventListener('load', openEventStream);
