// Draws the arena, interpolating between two states. Values that are not numbers count as 0.

const SIZE = 1600;
const SEEN = 1100; // world units visible along the longer side of the window
const JUMP = 100; // a blob that moved further than this has respawned, and is not interpolated

const number = (value) => (Number.isFinite(value) ? value : 0);

function between(before, after, part) {
  const mixed = (key) => number(before[key]) + (number(after[key]) - number(before[key])) * part;
  const jumped = !before || Math.hypot(number(after.x) - number(before.x), number(after.y) - number(before.y)) > JUMP;
  const [x, y, mass] = ["x", "y", "mass"].map((key) => number(jumped ? after[key] : mixed(key)));
  return { ...after, x, y, radius: 5 * Math.sqrt(Math.max(0, mass)) };
}

function disc(pen, x, y, radius, colour) {
  pen.fillStyle = colour;
  pen.beginPath();
  pen.arc(x, y, radius, 0, 2 * Math.PI);
  pen.fill();
}

export function draw(canvas, { before, after, part }, own) {
  const [width, height] = [innerWidth, innerHeight].map((each) => Math.round(each * devicePixelRatio));
  if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
  const blobs = new Map(
    Object.entries(after?.blobs ?? {}).map(([id, blob]) => [id, between(before?.blobs?.[id], blob ?? {}, part)]),
  );
  const middle = blobs.get(own) ?? { x: SIZE / 2, y: SIZE / 2 };
  const scale = blobs.has(own) ? Math.max(width, height) / SEEN : Math.min(width, height) / (SIZE + 80);
  const pen = canvas.getContext("2d");
  pen.resetTransform();
  pen.clearRect(0, 0, width, height);
  pen.setTransform(scale, 0, 0, scale, width / 2 - middle.x * scale, height / 2 - middle.y * scale);
  pen.fillStyle = "#182038";
  pen.fillRect(0, 0, SIZE, SIZE);
  pen.fillStyle = "#232d4b";
  for (let at = 100; at < SIZE; at += 100) {
    pen.fillRect(at, 0, 1 / scale, SIZE);
    pen.fillRect(0, at, SIZE, 1 / scale);
  }
  for (const [id, food] of Object.entries(after?.food ?? {})) {
    disc(pen, number(food?.x), number(food?.y), 5, `hsl(${(number(Number(id)) * 47) % 360} 80% 70%)`);
  }
  pen.font = `600 ${(13 * devicePixelRatio) / scale}px system-ui, sans-serif`;
  pen.textAlign = "center";
  for (const [id, blob] of [...blobs].sort(([, one], [, other]) => one.radius - other.radius)) {
    pen.globalAlpha = blob.away ? 0.35 : 1;
    if (id === own) disc(pen, blob.x, blob.y, blob.radius + 3, "#ffd866");
    disc(pen, blob.x, blob.y, blob.radius, `hsl(${number(blob.hue)} 70% 55%)`);
    pen.fillStyle = "#fff";
    pen.fillText(typeof blob.name === "string" ? blob.name : "", blob.x, blob.y - blob.radius - 8);
  }
  pen.globalAlpha = 1;
}
