// Fills the frame with the sections that the server streams. The server has escaped their texts.
'use strict';

// How much later than announced the next page may come, before the present one counts as old.
const LATE_DELAY = 2000;
// If the next page takes longer, the present one says how old it is.
const SLOW_DELAY = 5000;
const DOWNLOAD_TIMEOUT = 60000;
const main = document.getElementById('main');
const notice = document.getElementById('notice');

if (/^#[0-9a-f]{32}$/.test(location.hash)) {
  sessionStorage.token = location.hash.slice(1);
  history.replaceState(null, '', location.pathname + location.search);
}
const ask = (path, signal) => fetch(path, { signal, headers: { 'X-Keyhole-Token': sessionStorage.token ?? '' } });

let shown = [];
let lateTimer;
let stream;

// Takes all data away, because it may be out of date.
function withdraw(why) {
  clearTimeout(lateTimer);
  notice.textContent = why;
  main.replaceChildren();
  shown = [];
}

function show({ title, sections, within }) {
  document.title = `${title} · Keyhole`;
  const age = `The managers take long to answer, so this is from ${new Date().toLocaleTimeString()}.`;
  notice.textContent = within > SLOW_DELAY && !sections[0].includes('class="failure"') ? age : '';
  while (main.children.length > sections.length) main.lastChild.remove();
  sections.forEach((html, place) => {
    if (html === shown[place]) return;
    const section = main.children[place] ?? main.appendChild(document.createElement('section'));
    // Rows move, so the focus follows what a control is, and not its place.
    const focused = document.activeElement;
    const twins = () => [...section.querySelectorAll('a, button, input')].filter((it) => it.isEqualNode(focused));
    const number = twins().indexOf(focused);
    section.innerHTML = html;
    twins()[number]?.focus({ preventScroll: true });
  });
  shown = sections;
  clearTimeout(lateTimer);
  lateTimer = setTimeout(withdraw, within + LATE_DELAY, 'The managers do not answer. Nothing is shown, because it could be out of date.');
}

async function follow() {
  stream?.abort();
  withdraw('');
  // A tab in the background would only cost the managers work.
  if (document.hidden) return;
  const { signal } = (stream = new AbortController());
  lateTimer = setTimeout(withdraw, LATE_DELAY, 'Waiting for the managers…');
  try {
    const answer = await ask(`/live${location.pathname}${location.search}`, signal);
    if (answer.status === 401) {
      return withdraw(`This tab has no valid token. Open the address that “keyhole ui ${location.pathname}” prints.`);
    }
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = '', part; !(part = await reader.read()).done; ) {
      const lines = (rest + part.value).split('\n');
      rest = lines.pop();
      if (lines.length) show(JSON.parse(lines.pop()));
    }
  } catch {
    // The connection has ended, which is said below.
  }
  if (signal.aborted) return;
  withdraw('“keyhole ui” has ended. Start it again, and open its new address.');
}

async function save({ export: path, file }) {
  const answer = await ask(path);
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
    alert(`That has failed: ${error.message}`);
  }
});
document.addEventListener('keydown', (event) => {
  if (event.key !== '/' || event.target.matches('input')) return;
  event.preventDefault();
  document.getElementById('search').focus();
});
document.addEventListener('visibilitychange', follow);
// A new address of the same page differs only in its token.
window.addEventListener('hashchange', () => location.hash !== '#main' && location.reload());
follow();
