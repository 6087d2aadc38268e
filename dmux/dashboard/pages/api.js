// Requests to the dashboard's server, with its token.

/** Key of the token in the browser's storage, which only pages of this host and port can read. */
const TOKEN = "dmux-token";
/** Timeout of a request, longer than those of the server. */
const TIMEOUT_MS = 40_000;

/** The server did not answer, or refused the token: no request can succeed. */
export class Disconnected extends Error {}

/**
 * @param {string} name
 * @param {object} request
 * @param {string | null} secret
 */
async function post(name, request, secret) {
  const abort = new AbortController();
  const timer = setTimeout(() => abort.abort(), TIMEOUT_MS);
  const headers = { Authorization: `Bearer ${encodeURIComponent(secret ?? "")}` };
  const options = { method: "POST", headers, body: JSON.stringify(request), signal: abort.signal };
  const [status, answer] = await fetch(`api/${name}`, options)
    .then(async (response) => [response.status, await response.json()])
    .catch(() => {
      throw new Disconnected("`dmux dashboard` does not respond: start it again");
    })
    .finally(() => clearTimeout(timer));
  if (status === 200) return answer;
  throw status === 401 ? new Disconnected(answer.error) : new Error(answer.error);
}

/**
 * @template {keyof Requests} Name
 * @param {Name} name
 * @param {Requests[Name][0]} request
 * @returns {Promise<Requests[Name][1]>}
 */
export function call(name, request) {
  return post(name, request, localStorage.getItem(TOKEN));
}

/** Stores the token or redeems the ticket in the address, and removes it, so that links do not contain it. */
export async function signIn() {
  const [, kind, secret] = location.hash.match(/^#(token|ticket)=(.*)$/) ?? [];
  if (!kind) return;
  history.replaceState(null, "", "#/map");
  // An invalid secret must not replace a valid token. The next request reports it if there is none.
  const answer = await post(kind === "ticket" ? "sign-in" : "about", {}, secret).catch(() => null);
  if (answer) localStorage.setItem(TOKEN, answer.token ?? secret);
}

/**
 * Wraps an update so that only the answer to its latest request is shown.
 * @returns {<T>(request: Promise<T>) => Promise<T | undefined>} the answer, unless a later request was made
 */
export function latestOnly() {
  let latest = 0;
  return async (request) => {
    const own = ++latest;
    try {
      const answer = await request;
      return own === latest ? answer : undefined;
    } catch (error) {
      if (own === latest) throw error;
    }
  };
}

/** @param {unknown} error */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}
