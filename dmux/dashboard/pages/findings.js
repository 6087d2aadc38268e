// The findings and promises of `dmux status`, above the map.

import { call } from "./api.js";
import { html, set, sync, write } from "./dom.js";

/** Maximum number of listed promises. `dmux status --all` lists more. */
const MAX_PROMISES = 500;

export function findings() {
  const notices = html("div");
  const summary = html("summary");
  const promises = html("ul");
  const element = html(
    "section",
    { class: "findings", "aria-label": "Status", tabindex: 0, hidden: true },
    notices,
    html("details", {}, summary, promises),
  );
  let isReading = false;

  /** @param {Finding} finding */
  function describe({ severity, kind, cause, remedy, more }) {
    const text = `${severity} [${kind}] ${cause}${more ? ` (and ${more} more)` : ""}\nto do: ${remedy}`;
    return { style: severity === "critical" ? "notice bad" : "notice", text };
  }

  /** @param {GatewayPromise} promise */
  function describePromise({ gateway, kind, subject, state, evidence, age_ms }) {
    const age = age_ms === null ? "" : `, ${Math.floor(age_ms / 1000)} s ago`;
    return `${gateway}, ${kind}${subject ? ` ${subject}` : ""}: ${state} (${evidence}${age})`;
  }

  /** @param {StatusReport} report */
  function show(report) {
    const lines = report.findings.map(describe);
    if (lines.length === 0) lines.push({ style: "notice good", text: "All is well" });
    const update = (/** @type {Element} */ line, /** @type {(typeof lines)[0]} */ { style, text }) =>
      write(set(line, { class: style }), text);
    sync(notices, lines, () => html("p"), update);

    const unchecked = report.unchecked.length ? `; not checked: ${report.unchecked.join("; ")}` : "";
    write(summary, `Promises seen working: ${report.working}${unchecked}`);
    sync(promises, report.promises.slice(0, MAX_PROMISES).map(describePromise), () => html("li"), write);
    element.hidden = false;
  }

  return {
    element,
    /** Does not wait for the answer, which takes a second while any controller hangs. */
    refresh() {
      if (isReading) return;
      isReading = true;
      // The other requests of the view report a failure.
      call("status", {})
        .then(show, () => {
          notices.replaceChildren();
          element.hidden = true;
        })
        .finally(() => {
          isReading = false;
        });
    },
  };
}
