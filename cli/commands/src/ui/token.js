// Keeps the access token, and hands it to new tabs.
//
// A broadcast channel reaches only pages with the same host and port in the same browser profile. A cookie would go to
// all ports, and local storage would outlive the tabs.

const channel = new BroadcastChannel('token');

if (/^#[0-9a-f]{32}$/.test(location.hash)) {
  sessionStorage.token = location.hash.slice(1);
  history.replaceState(null, '', location.pathname + location.search);
}

export function fetchWithToken(path, signal, token = sessionStorage.token ?? '') {
  return fetch(path, { signal, headers: { 'X-Keyhole-Token': token } });
}

export function requestToken() {
  channel.postMessage({});
}

// Answers other tabs, and calls `onToken` when one of them has sent a new, valid token.
export function shareToken(onToken) {
  channel.onmessage = async ({ data: { token } }) => {
    if (!token) {
      if (sessionStorage.token) channel.postMessage({ token: sessionStorage.token });
      return;
    }
    if (token === sessionStorage.token) return;
    // An old tab may have the token of an earlier process on this port.
    const response = await fetchWithToken('/check', null, token);
    if (response.ok && token !== sessionStorage.token) {
      sessionStorage.token = token;
      onToken();
    }
  };
  // A tab that opens in the background asks now, because its opener may be closed later.
  if (!sessionStorage.token) requestToken();
}
