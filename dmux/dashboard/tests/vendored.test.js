import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { ROOT } from "./support.js";

test("the embedded uPlot is the release in package.json, with its licence", () => {
  const [ours, released] = ["pages/uplot", "node_modules/uplot"].map((folder) => join(ROOT, "dmux/dashboard", folder));
  assert(readdirSync(ours).includes("LICENSE"));
  for (const name of readdirSync(ours)) {
    const original = join(released, name === "LICENSE" ? "" : "dist", name);
    assert(readFileSync(join(ours, name)).equals(readFileSync(original)), `copy ${original} to ${ours}`);
  }
});
