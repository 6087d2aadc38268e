// One page of a list. The server sorts and filters it.

import { call, Disconnected, latestOnly, messageOf } from "./api.js";
import { openObject } from "./changes.js";
import { grouped, html, set, sync, write } from "./dom.js";

/** Columns with states, and the states that need attention. */
const STATE_COLUMNS = new Set(["STATE", "CONTROLLER", "SWITCH", "ROLE", "LINK", "BGP", "BFD", "RESULT", "PROGRAMMED"]);
const FAULT =
  /^(silent|revoked|suspect|dampened|failing|withdrawn|(api |controller )?unreachable|disconnected|no answer|no link|no:|down$|missing$|cut off|refuse|expired|valid for [12]?\d days)/;

/**
 * @param {About} about
 * @param {object} options
 * @param {string} options.name name of the table for screen readers
 * @param {readonly string[]} [options.columns] the columns that are shown; all by default
 * @param {(column: string) => void} [options.sort] called for a click on a column's name
 */
export function table(about, { name, columns, sort }) {
  const [head, body, note] = [html("tr"), html("tbody"), html("p", { class: "quiet count" })];
  const grid = html("table", { hidden: true }, html("thead", {}, head), body);
  const scroller = html("div", { class: "scroller", role: "group", "aria-label": name }, grid);
  const latest = latestOnly();
  /** @type {{resource: string, rows: Row[]}} */
  let shown = { resource: "", rows: [] };

  /**
   * The row is looked up at the click, because rows of the table are reused.
   * @param {number} row
   */
  const open = (row) => () => openObject(about, shown.resource, shown.rows[row]);

  /**
   * @param {Page} page
   * @param {RowSelection} selection
   */
  function draw(page, selection) {
    shown = { resource: selection.resource, rows: page.rows };
    const names = [...(columns ?? page.header)];
    const heading = () => {
      const text = html(sort ? "button" : "span", { onclick: () => sort?.(text.textContent ?? "") });
      return html("th", { scope: "col" }, text);
    };
    sync(head, names, heading, (cell, column) => {
      const order = selection.descending ? "descending" : "ascending";
      write(set(cell, { "aria-sort": column === selection.sort && order }).children[0], column);
    });
    sync(
      body,
      page.rows,
      () => html("tr"),
      (row, { cells }, n) => {
        const create = (/** @type {number} */ column) =>
          html("td", {}, column === 0 && html("button", { type: "button", onclick: open(n) }));
        sync(row, names, create, (cell, column) => {
          const text = cells[page.header.indexOf(column)] ?? "";
          set(cell, { class: STATE_COLUMNS.has(column) && FAULT.test(text) && "fault" });
          write(cell.children[0] ?? cell, text || "-");
        });
      },
    );
    // Without rows, the column names of a sortable table still show what can be filtered.
    grid.hidden = !page.rows.length && !sort;
    const range = `${grouped(page.offset + 1)} to ${grouped(page.offset + page.rows.length)} of ${grouped(page.matched)}`;
    const all = sort && page.matched < page.total ? ` (${grouped(page.total)} without the filter)` : "";
    const isWhole = !sort && page.rows.length === page.matched;
    write(note, page.matched ? (isWhole ? "" : range + all) : `none${all}`);
  }

  return {
    element: html("div", {}, scroller, note),
    /**
     * Shows a page. Returns it, unless it cannot be read or a later one was requested.
     * @param {RowSelection} selection
     * @param {Freshness} freshness
     */
    async load(selection, freshness) {
      if (selection.resource !== shown.resource) {
        grid.hidden = true;
        write(note, "reading…");
      }
      try {
        const page = await latest(call("list", { ...selection, freshness }));
        if (page) draw(page, selection);
        return page;
      } catch (error) {
        if (error instanceof Disconnected) throw error;
        grid.hidden = true;
        write(note, messageOf(error));
      }
    },
  };
}
