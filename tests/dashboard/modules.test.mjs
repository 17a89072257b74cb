// Checks the imports of the dashboard's modules.

import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import test from "node:test";

const directory = new URL("../../src/server/admin/dashboard/", import.meta.url);
const read = name => readFileSync(new URL(name, directory), "utf8");
const modules = readdirSync(directory).filter(name => name.endsWith(".mjs"));

test("the server serves every module", () => {
  for (const name of modules) assert.ok(read("mod.rs").includes(`"${name}" => include_str!("${name}")`), name);
});

test("the page loads every module, and imports have no cycles", () => {
  const loaded = new Set();
  const load = (name, importers) => {
    assert.ok(!importers.includes(name), `cycle: ${[...importers, name].join(" > ")}`);
    if (loaded.has(name)) return;
    for (const [, next] of read(name).matchAll(/^import [^"]*"\.\/(.+)";$/gm)) load(next, [...importers, name]);
    loaded.add(name);
  };
  load("main.mjs", []);
  assert.deepEqual(loaded, new Set(modules));
});

test("the chart library is an unchanged copy of its release", () => {
  for (const path of ["LICENSE", "dist/uPlot.iife.min.js", "dist/uPlot.min.css"]) {
    const released = readFileSync(new URL(`node_modules/uplot/${path}`, import.meta.url), "utf8");
    assert.ok(read(`uplot/${path.replace("dist/", "")}`) === released, path);
  }
});
