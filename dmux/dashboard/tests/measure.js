// The browser's part of the benchmark "dashboard" (testing/bench/src/dashboard.rs): node measure.js API REPETITIONS
// Prints a JSON list of what was measured, its limit, and its times in ms.

import { execFileSync } from "node:child_process";
import { setTimeout as sleep } from "node:timers/promises";
import { ADDRESS, DMUX, dmux, eventually, launch, PATIENCE_MS, start } from "./support.js";

const [api, repetitions] = process.argv.slice(2);
const FIRST_PICTURE_MS = 2000;
const INTERACTION_MS = 100;
/** Pause between interactions, in which the page refreshes as it does in use. */
const PAUSE_MS = 700;

/** Functions for the page's scripts below. */
function helpers() {
  window.$ = (selector) => document.querySelector(selector);
  window.button = (text) => [...document.querySelectorAll("button")].find((b) => b.textContent === text);
  window.enter = (selector, value) => Object.assign(window.$(selector), { value }).dispatchEvent(new Event("input"));
  window.press = (key) => window.$(".drawing").dispatchEvent(new KeyboardEvent("keydown", { key }));
  window.firstRow = () => window.$(".scroller table:not([hidden]) tbody tr")?.textContent ?? "";
  /** The time at which a condition holds and has been drawn. */
  window.drawn = async (holds) => {
    await new Promise((resolve) => {
      const observer = new MutationObserver(() => holds() && resolve(observer.disconnect()));
      if (holds()) resolve();
      else observer.observe(document, { subtree: true, childList: true, attributes: true, characterData: true });
    });
    await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));
    return performance.now();
  };
  window.firstPicture = window.drawn(() => window.$(".drawing .gateway path"));
  window.wholeMap = window.drawn(() => window.$(".map[aria-busy=false]"));
}

/** Each interaction: its name, its input, and the condition of its result. */
const INTERACTIONS = [
  ["map: find", `enter("[type=search]", "site-500")`, `$(".faint")`],
  ["map: details of a gateway", `$("form").requestSubmit()`, `/1 to 5 of 100/.test($("aside").textContent)`],
  ["map: zoom", `press("+")`, "true"],
  ["map: zoom to names", `press("+"), press("+")`, `$(".gateway text")`],
  ["map: next gateway", `press("ArrowRight")`, `!/^site-500:/.test($("aside h2").textContent)`],
  ["routers: open", `location.hash = "#/lists?of=routers"`, `/of 100,000/.test($(".lists .count")?.textContent)`],
  ["routers: sort", `button("NAME").click()`, `$("[aria-sort=ascending]")`],
  ["routers: reverse", `button("NAME").click()`, `firstRow().includes("router-99999.")`],
  ["routers: next page", `button("Next").click()`, `firstRow().includes("router-99974.")`],
  ["routers: filter", `enter("[type=search]", "router-777")`, `firstRow().includes("router-77799.")`],
];

const pin = (processors) =>
  execFileSync("taskset", ["--all-tasks", "--cpu-list", "--pid", processors, `${process.pid}`]);

/** Starts a process on processor 0, which its children inherit. */
async function onOneProcessor(startIt) {
  const all = execFileSync("taskset", ["--cpu-list", "--pid", `${process.pid}`])
    .toString()
    .split(": ")[1]
    .trim();
  pin("0");
  const started = await startIt();
  pin(all);
  return started;
}

const results = new Map();
const record = (what, limit, ms) => results.set(what, [what, limit, [...(results.get(what)?.[2] ?? []), ms]]);

await eventually(() => dmux(["get", "gateways", "--api", api]));
const browser = await onOneProcessor(launch);
for (let n = 0; n < Number(repetitions); n++) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 } });
  const page = await context.newPage();
  await page.addInitScript(helpers);
  const dashboard = await onOneProcessor(() => start(DMUX, ["dashboard", "--api", api, "--port", "0"]));
  const timed = (script) =>
    Promise.race([page.evaluate(script), sleep(PATIENCE_MS, null, { ref: false }).then(() => Promise.reject(script))]);
  await page.goto(await dashboard.prints(ADDRESS));
  record("first picture of the map", FIRST_PICTURE_MS, await timed("firstPicture"));
  record("map with the routers of each gateway", FIRST_PICTURE_MS, await timed("wholeMap"));
  for (const [what, input, result] of INTERACTIONS) {
    await sleep(PAUSE_MS);
    const script = `(async () => { const began = performance.now(); ${input}; return (await drawn(() => ${result})) - began; })()`;
    record(what, INTERACTION_MS, await timed(script));
  }
  await context.close();
  await dashboard.stop();
}
await browser.close();
console.log(JSON.stringify([...results.values()]));
