// The age of the shown data, and the reason why it is not refreshed.

import { write } from "./dom.js";

const status = /** @type {HTMLElement} */ (document.getElementById("status"));
const alert = /** @type {HTMLElement} */ (document.getElementById("alert"));

/** @type {{readAt: number, oldAfterMs: number, error: string | null} | null} */
let data = null;
/** @type {string | null} */
let connectionError = null;

/**
 * Records the age of the data that the view shows.
 * @param {Age | null} age null: the view has no data that is refreshed
 */
export function reportAge(age) {
  // The wall clock, because it goes on while the machine sleeps.
  data = age && { readAt: Date.now() - age.ms, oldAfterMs: age.old_after_ms, error: age.error };
  show();
}

/** @param {string | null} error reason why the server or its controller cannot be reached */
export function reportConnection(error) {
  connectionError = error;
  show();
}

/** @param {number} ms */
function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

function show() {
  const ageMs = data ? Date.now() - data.readAt : 0;
  const reason = connectionError ?? data?.error ?? (data && ageMs > data.oldAfterMs ? "its refresh is overdue" : null);
  document.body.classList.toggle("old", reason !== null);
  write(status, data ? `${reason ? "old" : "live"}: read ${duration(ageMs)} ago` : reason ? "offline" : "live");
  // Without the age, because screen readers announce each change of an alert.
  write(alert, reason ? `${data ? "The data is old" : "No connection"}: ${reason}` : "");
  alert.hidden = !reason;
}

setInterval(show, 1000);
