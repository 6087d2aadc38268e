// The findings of `dmux status`, above the map.

import { call } from "./api.js";
import { html, set, sync, write } from "./dom.js";

export function findings() {
  const element = html("section", { class: "findings", "aria-label": "Status", tabindex: 0 });
  let isReading = false;

  /** @param {Finding} finding */
  function describe({ severity, kind, cause, remedy, more }) {
    const text = `${severity} [${kind}] ${cause}${more ? ` (and ${more} more)` : ""}\nto do: ${remedy}`;
    return { style: severity === "critical" ? "notice bad" : "notice", text };
  }

  return {
    element,
    /** Does not wait for the answer, which takes a second while any controller hangs. */
    refresh() {
      if (isReading) return;
      isReading = true;
      const show = (/** @type {{findings: Finding[]}} */ { findings }) => {
        const lines = findings.length ? findings.map(describe) : [{ style: "notice good", text: "All is well" }];
        const update = (/** @type {Element} */ line, /** @type {(typeof lines)[0]} */ { style, text }) =>
          write(set(line, { class: style }), text);
        sync(element, lines, () => html("p"), update);
      };
      // The other requests of the view report a failure.
      call("status", {})
        .then(show, () => element.replaceChildren())
        .finally(() => {
          isReading = false;
        });
    },
  };
}
