// Fills the frame with the sections that the server streams. The server has escaped their texts.
import { patchChildren } from './patch.js';
import { fetchWithToken, requestToken, shareToken } from './token.js';

// How much later than announced an update may come, before the page counts as stale.
const LATE_DELAY = 2000;
// Stale data is dimmed at first, so that a short stall does not lose a selection.
const CLEAR_DELAY = 8000;
// The server sends a heartbeat twice a second.
const SILENCE_TIMEOUT = 3000;
// If the next update takes longer, the page says how old it is.
const SLOW_DELAY = 5000;
const DOWNLOAD_TIMEOUT = 60000;
const main = document.getElementById('main');
const notice = document.getElementById('notice');

// The next update is late after this time.
let deadline;
let silenceTimer;
let clearTimer;
let stream;

// Removes all data, because it may be out of date.
function clear(reason) {
  notice.textContent = reason;
  main.replaceChildren();
}

function markStale(reason) {
  if (notice.textContent !== reason) notice.textContent = reason;
  main.ariaBusy = true;
  clearTimer ??= setTimeout(() => main.replaceChildren(), CLEAR_DELAY);
}

function show({ title, sections, preview, within }) {
  // After a return to this tab, a preview would move the rows and lose the selection.
  if (preview && main.hasChildNodes()) return;
  main.classList.toggle('preview', preview);
  document.title = `${title} · Keyhole`;
  const page = document.createElement('template');
  page.innerHTML = sections.map((html) => `<section>${html}</section>`).join('');
  patchChildren(main, page.content);
  main.ariaBusy = false;
  clearTimeout(clearTimer);
  clearTimer = null;
  const age = `The managers are slow, so this is from ${new Date().toLocaleTimeString()}.`;
  notice.textContent = within > SLOW_DELAY && !main.querySelector('[role=alert]') ? age : '';
  deadline = Date.now() + within + LATE_DELAY;
}

function expectHeartbeat() {
  clearTimeout(silenceTimer);
  silenceTimer = setTimeout(() => {
    deadline = null;
    markStale('“keyhole ui” is not responding. Check that process, and your SSH tunnel if you use one.');
  }, SILENCE_TIMEOUT);
}

async function readUpdates(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  while (true) {
    const { value, done } = await reader.read();
    if (done) return;
    expectHeartbeat();
    deadline ??= Date.now() + LATE_DELAY;
    const lines = (rest + value).split('\n');
    rest = lines.pop();
    const update = lines.findLast((line) => line);
    if (update) {
      show(JSON.parse(update));
    } else if (!rest && Date.now() > deadline) {
      // Only a heartbeat proves that the delay is the managers'.
      markStale('Waiting for the managers to respond…');
    }
  }
}

async function connect() {
  stream?.abort();
  clearTimeout(silenceTimer);
  // The old data stays, dimmed, so that a return to this tab keeps its scroll position.
  main.ariaBusy = true;
  // A tab in the background would only cost the managers work.
  if (document.hidden) return;
  const { signal } = (stream = new AbortController());
  deadline = null;
  expectHeartbeat();
  let reason = 'The connection to “keyhole ui” is lost. If it has exited, start it again and open its new URL. If not, reload this page.';
  try {
    const response = await fetchWithToken(`/live${location.pathname}${location.search}`, signal);
    if (response.status === 401) {
      requestToken();
      reason = 'This tab has no valid token. Open the whole URL that “keyhole ui” printed.';
    } else {
      await readUpdates(response.body);
    }
  } catch {
    // A broken connection has the same message as a closed one.
  }
  if (signal.aborted) return;
  clearTimeout(silenceTimer);
  clear(reason);
}

async function save({ export: path, file }) {
  const answer = await fetchWithToken(path);
  if (!answer.ok) throw new Error(await answer.text());
  const href = URL.createObjectURL(await answer.blob());
  Object.assign(document.createElement('a'), { href, download: file }).click();
  setTimeout(URL.revokeObjectURL, DOWNLOAD_TIMEOUT, href);
}

main.addEventListener('click', async ({ target }) => {
  const { copy, file } = target.dataset;
  if (!copy && !file) return;
  const title = (target.dataset.title ??= target.textContent);
  try {
    await (copy ? navigator.clipboard.writeText(copy) : save(target.dataset));
    target.textContent = copy ? 'Copied' : 'Saved';
    setTimeout(() => (target.textContent = title), LATE_DELAY);
  } catch (error) {
    alert(`Failed: ${error.message}`);
  }
});
document.addEventListener('keydown', (event) => {
  if (event.key !== '/' || event.target.matches('input')) return;
  event.preventDefault();
  document.getElementById('search').focus();
});
document.addEventListener('visibilitychange', connect);
// A new address of the same page differs only in its token.
window.addEventListener('hashchange', () => location.hash !== '#main' && location.reload());
shareToken(connect);
connect();
