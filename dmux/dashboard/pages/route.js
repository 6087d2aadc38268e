// The state of a view is in the address, `#/VIEW?NAME=VALUE`, so that it can be bookmarked and sent.

/** @typedef {Record<string, string | number | boolean | null | undefined>} Parameters */

export function current() {
  const [, view = "", query = ""] = location.hash.match(/^#\/([^?]*)\??(.*)$/) ?? [];
  return { view, parameters: new URLSearchParams(query) };
}

/**
 * @param {string} view
 * @param {Parameters} parameters empty ones are left out
 */
export function link(view, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  const query = new URLSearchParams(given.map(([name, value]) => [name, String(value)]));
  return `#/${view}${given.length ? `?${query}` : ""}`;
}

/**
 * Changes parameters of the address without an entry in the browser's history. Returns all parameters.
 * @param {Parameters} changes
 */
export function amend(changes) {
  const { view, parameters } = current();
  history.replaceState(null, "", link(view, { ...Object.fromEntries(parameters), ...changes }));
  return current().parameters;
}
