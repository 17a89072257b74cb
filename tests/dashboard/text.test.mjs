// Tests how the dashboard formats and parses numbers, limits and addresses.

import assert from "node:assert/strict";
import test from "node:test";
import { address, parseAddress } from "../../src/server/admin/dashboard/address.mjs";
import { bytes, duration, leaseName, number, plural, seconds } from "../../src/server/admin/dashboard/format.mjs";
import { limitType, parseLimit, shownLimit } from "../../src/server/admin/dashboard/limits.mjs";

test("only small numbers have a decimal place", () => {
  assert.deepEqual([null, 0, .04, .26, 7, 99.94, 100.4, 1234567].map(number),
    ["–", "0", "0", "0.3", "7", "99.9", "100", "1,234,567"]);
  assert.deepEqual([0, 1, 2000].map(count => plural(count, "key")), ["0 keys", "1 key", "2,000 keys"]);
});

test("times have a unit that fits", () => {
  assert.deepEqual([null, 0, .00025, .001, .01234, 1, 12.34, 100].map(seconds),
    ["–", "0 µs", "250 µs", "1 ms", "12 ms", "1 s", "12 s", "100 seconds"]);
  assert.deepEqual([-5, 1, 119, 120, 7199, 7200, 172800].map(duration),
    ["0 seconds", "1 second", "119 seconds", "2 minutes", "119 minutes", "2 hours", "2 days"]);
});

test("sizes have binary units", () => {
  assert.deepEqual([null, 0, 1023, 1024, 1536, -1536, 100.5 * 2 ** 20, 2 ** 50].map(bytes),
    ["–", "0 B", "1023 B", "1 KiB", "1.5 KiB", "−1.5 KiB", "101 MiB", "1024 TiB"]);
});

test("lease IDs keep all 64 bits", () => {
  assert.deepEqual(["255", "9223372036854775807", "-1"].map(leaseName), ["ff", "7fffffffffffffff", "ffffffffffffffff"]);
});

test("limits are sizes or whole numbers", () => {
  assert.deepEqual(["7", "7 B", " 64 MiB ", "1.5KiB"].map(text => parseLimit("bytes", "Size", text)), [7, 7, 64 << 20, 1536]);
  assert.equal(parseLimit("batch", "Batch", " 12 "), 12);
  assert.deepEqual(["bytes", "bytes_per_second", "keys"].map(limitType), ["bytes", "bytes", "count"]);
});

test("invalid limits are refused", () => {
  for (const text of ["", "-1", "64 MB", "MiB", "1e3"]) {
    assert.throws(() => parseLimit("bytes", "Size", text), { message: "Size: enter a size, such as 64 MiB" }, text);
  }
  for (const text of ["", "-1", "1.5", "1 KiB", "many"]) {
    assert.throws(() => parseLimit("batch", "Batch", text), { message: "Batch: enter a whole number" }, text);
  }
});

test("a limit that the user does not edit keeps its exact value", () => {
  assert.deepEqual([shownLimit("bytes", 2 << 20), shownLimit("bytes", 0), shownLimit("batch", 2048)], ["2 MiB", "0 B", "2048"]);
  assert.equal(shownLimit("bytes", 1025), "1025 B");
  for (const value of [0, 1, 1025, 1536, 2 ** 30, 2 ** 30 + 1, 2 ** 50]) {
    assert.equal(parseLimit("bytes", "Size", shownLimit("bytes", value)), value);
  }
});

test("addresses leave out missing values, but keep empty ones", () => {
  assert.equal(address("leases"), "#/leases");
  assert.equal(address("keys", { below: "", find: null, key: "/a b\n" }), "#/keys?below=&key=/a%20b%0a");
});

test("addresses keep every byte of a key", () => {
  const values = { key: String.fromCharCode(...Array(256).keys()), find: "%41&a=b" };
  assert.deepEqual(parseAddress(address("keys", values)), { tab: "keys", values });
});

test("addresses can be typed by hand", () => {
  assert.deepEqual(parseAddress("#/keys?key=a=%FF%&find"), { tab: "keys", values: { key: "a=\xff%", find: "" } });
  for (const hash of ["", "#keys"]) assert.deepEqual(parseAddress(hash), { tab: "", values: {} });
});
