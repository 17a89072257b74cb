// Tests how the dashboard formats and parses numbers and addresses.

import assert from "node:assert/strict";
import test from "node:test";
import { address, parseAddress } from "../../src/server/admin/dashboard/address.mjs";
import { bytes, dayAndClock, duration, leaseName, number, percent, plural, seconds } from "../../src/server/admin/dashboard/format.mjs";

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

test("a small share is not shown as zero", () => {
  assert.deepEqual([0, .0004, .0123, .5, 1.04].map(percent), ["0 %", "< 0.1 %", "1.2 %", "50 %", "104 %"]);
});

test("only times of other days have a date", () => {
  const noon = new Date(2030, 0, 2, 12, 0, 5) / 1000;
  assert.deepEqual([noon, noon - 86400].map(time => dayAndClock(time, noon)), ["12:00:05", "1 Jan 2030, 12:00:05"]);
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
