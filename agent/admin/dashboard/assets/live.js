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

function showConnectionState(state, text) {
  if (live.className !== state) {
    live.className = state;
    live.textContent = text;
  }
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
  for (const id of ['headline', 'problems', 'nodes', 'machines', 'pods', 'services', 'raft', 'events']) {
    source.addEventListener(id, (event) => {
      // This is safe: the server escapes all text from the cluster, and the Content-Security-Policy forbids
      // inline scripts.
      document.getElementById(id).innerHTML = event.data;
      updateAges();
    });
  }
}

setInterval(updateAges, 1000);
// The first events contain all sections again, which would delay the first paint.
addEventListener('load', openEventStream);
