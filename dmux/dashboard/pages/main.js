// Selects the view, and refreshes it after each event of the controller.

import { call, Disconnected, messageOf, signIn } from "./api.js";
import { chartsView } from "./charts.js";
import { fill, set, write } from "./dom.js";
import { listsView } from "./lists.js";
import { mapView } from "./map.js";
import { current } from "./route.js";
import { reportAge, reportConnection } from "./status.js";
import { traceView } from "./trace.js";

/** Minimum interval of refreshes, however many events there are. */
const MIN_INTERVAL_MS = 250;
/** Pause after a failed request. */
const RETRY_MS = 1000;

/** @type {Map<string, (about: About, feed: () => Feed | null) => View>} */
const VIEWS = new Map([
  ["map", mapView],
  ["trace", traceView],
  ["lists", listsView],
  ["charts", chartsView],
]);

/** @type {About | null} */
let about = null;
/** @type {Feed | null} */
let feed = null;
/** @type {{name: string, view: View} | null} */
let shown = null;

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** @param {string} id */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

async function navigate() {
  await signIn();
  if (!about) {
    about = await call("about", {});
    const operator = about.operator ? `${about.operator} (${about.role ?? "no role"}) at ` : "";
    write(byId("operator"), operator + about.controller);
    closeView();
  }
  const { view, parameters } = current();
  const name = VIEWS.has(view) ? view : "map";
  if (shown?.name !== name) {
    closeView();
    shown = { name, view: (VIEWS.get(name) ?? mapView)(about, () => feed) };
    fill(byId("view"), shown.view.element);
    for (const link of document.querySelectorAll("header a")) {
      const isCurrent = link.getAttribute("href") === `#/${name}`;
      set(link, { "aria-current": isCurrent && "page" });
      if (isCurrent) document.title = `${link.textContent} · dmux`;
    }
  }
  await shown.view.show(parameters);
}

function closeView() {
  shown?.view.close?.();
  shown = null;
  reportAge(null);
}

/** Waits while the page is hidden: a browser has only six connections to a server, for all its tabs. */
async function whenVisible() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

async function follow() {
  for (;;) {
    try {
      if (!shown) await navigate();
      await whenVisible();
      feed = await call("events", { after: feed?.version ?? null });
      // A new server may have another context.
      if (!about) await navigate();
      reportConnection(feed.error);
      await shown?.view.refresh();
      await sleep(MIN_INTERVAL_MS);
    } catch (error) {
      reportConnection(messageOf(error));
      feed = null;
      if (error instanceof Disconnected) about = null;
      await sleep(RETRY_MS);
    }
  }
}

addEventListener("hashchange", () => navigate().catch((error) => reportConnection(messageOf(error))));
// Input handlers do not wait for their requests.
addEventListener("unhandledrejection", ({ reason }) => reportConnection(messageOf(reason)));
follow();
