// node counted.mjs MODULES SEEDS: checks frame sequencing over two paths that lose and delay frames, with random
// switches between them. Prints "ok".

import assert from "node:assert/strict";

const [modules, seeds] = process.argv.slice(2);
const { Counted } = await import(`${modules}/relay-counted.js`);

/** Returns a small, portable random generator (mulberry32). */
const generator = (seed) => () => {
  seed = (seed + 0x6d2b79f5) | 0;
  let mixed = Math.imul(seed ^ (seed >>> 15), 1 | seed);
  mixed = (mixed + Math.imul(mixed ^ (mixed >>> 7), 61 | mixed)) ^ mixed;
  return ((mixed ^ (mixed >>> 14)) >>> 0) / 2 ** 32;
};

for (let seed = 1; seed <= Number(seeds); seed += 1) {
  const random = generator(seed);
  const sides = [0, 1].map((mine) => {
    const side = { ways: [[], []], way: 0, got: [], told: 0, sent: 0 };
    side.counted = new Counted({
      framesMax: 50,
      write: (line) => side.ways[side.way].push(line),
      deliver: (text) => side.got.push(text),
    });
    side.send = () => {
      const text = `${mine} ${(side.sent += 1)}\n{}`;
      side.counted.send(text).then(() => (side.told += 1), (error) => {
        assert.match(error.message, /50 frames are already in flight/);
        side.sent -= 1;
      });
    };
    return side;
  });
  const step = (perfect) => {
    const from = Math.floor(random() * 2);
    const [side, other] = [sides[from], sides[1 - from]];
    const choice = random();
    if (!perfect && choice < 0.3 && side.counted.kept.length < 50) side.send();
    else if (!perfect && choice < 0.36) {
      // Switch paths, sometimes losing the frames in flight on the old one. It may be used again later.
      if (random() < 0.5) side.ways[side.way] = [];
      side.way = 1 - side.way;
      side.counted.again();
    } else if (choice < 0.45) side.counted.report();
    else {
      const way = side.ways[Math.floor(random() * 2)];
      if (way.length) other.counted.take(way.shift());
    }
  };
  for (let steps = 0; steps < 400; steps += 1) step(false);
  for (const side of sides) side.counted.again();
  for (let steps = 0; steps < 4000 && sides.some((side) => side.counted.kept.length || side.ways.some((way) => way.length)); steps += 1) step(true);
  await new Promise((resolve) => setImmediate(resolve));
  for (const [mine, side] of sides.entries()) {
    const expected = Array.from({ length: side.sent }, (_, index) => `${mine} ${index + 1}\n{}`);
    assert.deepEqual(sides[1 - mine].got, expected, `seed ${seed}: once, in order, nothing lost`);
    assert.equal(side.told, side.sent, `seed ${seed}: the sender knows`);
  }
}

// Impossible records are rejected without any effect, and exceeding the limit is reported.
const counted = new Counted({ write: () => {}, deliver: () => assert.fail("nothing was sent"), framesMax: 2 });
for (const line of ["", "1", "1 0", "x 0 a", "1 1 a", "-1 0 a", "3 0 a", "1 0a"]) assert.throws(() => counted.take(line), /malformed conversation record/, line);
const under = [counted.send("a"), counted.send("b")];
await assert.rejects(counted.send("c"), /2 frames are already in flight/);
counted.take("0 1");
await under[0];
counted.fail(new Error("over"));
await assert.rejects(under[1], /over/);
console.log("ok");
