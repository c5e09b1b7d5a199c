"""Mutation testing: runs each mutant against its layer's unit tests and the simulator, in child processes.

Results are cached in ``build/sim_verdicts.json`` with fingerprints of the mutated module and of the
simulator, and are reused while those match. A fingerprint covers only behaviour (``relay.test.sim.plants.behaviour``).
The tests stop at the first failure, and a mutant that makes them time out counts as caught.
"""

from __future__ import annotations

import fcntl
import functools
import hashlib
import json
import resource
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from relay.test.sim.plants import PLANTS, UNIT_TESTS, WORLDS, Plant, behaviour
from relay.test.support.paths import ROOT
from relay.test.tools.discovery import qualified

FILE: Final = ROOT / "build" / "sim_verdicts.json"
UNIT_CPU_S_MAX: Final = 240
SIMULATOR_CPU_S_MAX: Final = 180
"""The limits are in CPU time, because elapsed time is meaningless on a busy machine."""
SEEDS: Final = "1-300"
SECONDS: Final = 20
CAUGHT_MIN: Final = 0.95

TRIAL: Final = """
import sys
from relay.test.sim.loader import plant
plant(sys.argv.pop(1))
from twisted.scripts.trial import run
run()
"""

OF_MESSAGES: Final = (
    "clock.py",
    "link_invariants.py",
    "message_client.py",
    "messages.py",
    "move_invariants.py",
    "moves.py",
    "queue_links.py",
    "queues.py",
    "slots.py",
    "slow_links.py",
    "travellers.py",
    "worlds.py",
)
"""The modules of the messaging simulations. All others, except for ``APART``, belong to the Raft simulation."""
APART: Final = ("mutants.py", "command.py", "seeds.py")
"""The modules that cannot affect a verdict."""
MESSAGE_SEEDS: Final = "1-200"

SIMULATED: Final = ("caught", "seconds", "seeds", "simulator")

Verdict = dict[str, Any]


def load() -> dict[str, Verdict]:
    """Return the cached verdicts."""
    if not FILE.exists():
        return {}
    found: dict[str, Verdict] = json.loads(FILE.read_text("utf-8"))
    return found


def fingerprint(plant: Plant) -> str:
    """Return the fingerprint of the mutant's module, with the mutation applied to its current source."""
    path = ROOT / (plant.module.replace(".", "/") + ".py")
    return plant.fingerprint(path.read_text("utf-8"))


def simulator(layer: str) -> str:
    """Return the fingerprint of the simulator for a layer. It does not depend on the mutants."""
    return _simulator(layer in WORLDS)


@functools.cache
def _simulator(of_messages: bool) -> str:
    mark = hashlib.sha256()
    for path in sorted(Path(__file__).parent.glob("*.py")):
        judges = not path.name.startswith(("plants", "test_")) and path.name not in APART
        if judges and (path.name in OF_MESSAGES) == of_messages:
            mark.update(behaviour(path.read_text("utf-8")).encode())
    return mark.hexdigest()[:16]


def run_mutants(names: str, layer: str, minutes: float, jobs: int = 1) -> int:
    """Evaluate the mutants with these names and layers (all if empty) for ``minutes``. Return the exit status."""
    chosen = [PLANTS[name] for name in names.split(",")] if names else list(PLANTS.values())
    chosen = [plant for plant in chosen if not layer or plant.layer in layer.split(",")]
    deadline = time.monotonic() + minutes * 60
    verdicts = load()
    with ThreadPoolExecutor(max(jobs, 1)) as pool:
        for judged in [pool.submit(_judge, plant, verdicts.get(plant.name), deadline) for plant in chosen]:
            judged.result()
    return _print(chosen, load())


def _judge(plant: Plant, known: Verdict | None, deadline: float) -> None:
    """Compute the missing or outdated parts of a mutant's verdict, as far as the deadline allows."""
    mark, by = fingerprint(plant), simulator(plant.layer)
    verdict = {"fingerprint": mark, "layer": plant.layer}
    if known is not None and known["fingerprint"] == mark:
        verdict |= {key: known[key] for key in ("unit", *SIMULATED) if key in known}
    if verdict.get("simulator") != by:
        verdict = {key: value for key, value in verdict.items() if key not in SIMULATED}
    if "unit" not in verdict and time.monotonic() < deadline:
        verdict["unit"] = _unit(plant)
    if not verdict.get("unit", "?") and "caught" not in verdict and time.monotonic() < deadline:
        verdict.update(_simulate(plant), simulator=by)
    if verdict != known:
        _save(plant.name, verdict)


def _save(name: str, verdict: Verdict) -> None:
    """Add a verdict to the cache, preserving those that other processes have written in the meantime."""
    beside = Path(tempfile.gettempdir()) / "relay-sim-verdicts.lock"
    with beside.open("a+", encoding="utf-8") as out:
        fcntl.flock(out, fcntl.LOCK_EX)
        verdicts = load()
        verdicts[name] = verdict
        FILE.parent.mkdir(exist_ok=True)
        FILE.write_text(json.dumps(dict(sorted(verdicts.items())), indent=1) + "\n", "utf-8")


def _unit(plant: Plant) -> str:
    """Run the unit tests against a mutant. Return the name of the first test that fails, or '' if none does."""
    with tempfile.TemporaryDirectory(prefix="relay-mutant-") as scratch:
        command = [sys.executable, "-c", TRIAL, plant.name, "-x", "--reporter=text", f"--temp-directory={scratch}/t"]
        command += [qualified(module) for module in UNIT_TESTS[plant.layer]]
        done = _run(command, UNIT_CPU_S_MAX)
    if not done.returncode:
        return ""
    failed = [line for line in done.stdout.splitlines() if line.startswith("relay.test.")]
    return failed[0] if failed else f"status {done.returncode}"


def _run(command: list[str], cpu_s: int) -> subprocess.CompletedProcess[str]:
    """Run a command with a limit on its CPU time. A negative status is the signal that killed it."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        resource.prlimit(process.pid, resource.RLIMIT_CPU, (cpu_s, cpu_s + 1))
        out, err = process.communicate()
    return subprocess.CompletedProcess(command, process.returncode, out, err)


def _simulate(plant: Plant) -> Verdict:
    """Run the simulator against a mutant. Return the violation, if any, and the simulated time until it occurred.

    Raises:
        RuntimeError: The seed also fails without the mutant. That is a real bug, and it invalidates the results.
    """
    found = _until_caught(plant.name, plant.layer, MESSAGE_SEEDS if plant.layer in WORLDS else SEEDS)
    seed = found.pop("seed", 0)
    if seed:
        without = _until_caught("", plant.layer, f"{seed}-{seed}")
        if without["caught"]:
            raise RuntimeError(f"seed {seed} fails without any bug planted: {without['caught']}")
    return found


def _until_caught(name: str, layer: str, seeds: str) -> Verdict:
    command = [sys.executable, "-m", "relay.test.sim.until_caught", "--plant", name, seeds, str(SECONDS)]
    if layer in WORLDS:
        command = [sys.executable, "-m", "relay.test.sim.worlds", name, seeds, *WORLDS[layer]]
    done = _run(command, SIMULATOR_CPU_S_MAX)
    if done.returncode < 0:
        return {"caught": ""}
    last = done.stdout.strip().splitlines()[-1] if done.stdout.strip() else "{}"
    found: Verdict = json.loads(last) if last.startswith("{") else {}
    if "caught" not in found:  # The child failed to start, or a node ran out of control.
        lines = done.stderr.strip().splitlines()
        return {"caught": lines[-1] if lines else f"status {done.returncode}"}
    return found


def _is_known(plant: Plant, verdicts: dict[str, Verdict]) -> bool:
    verdict = verdicts.get(plant.name, {})
    return "unit" in verdict and verdict["fingerprint"] == fingerprint(plant)


def _print(chosen: list[Plant], verdicts: dict[str, Verdict]) -> int:
    known = [(plant, verdicts[plant.name]) for plant in chosen if _is_known(plant, verdicts)]
    unseen = [(plant, each) for plant, each in known if not each["unit"]]
    counted = [(plant, each) for plant, each in unseen if each.get("simulator") == simulator(plant.layer)]
    caught = [(plant, verdict) for plant, verdict in counted if verdict["caught"]]
    for plant, verdict in counted:
        after = f"{verdict['seconds']:.1f} s" if "seconds" in verdict else f"seed {verdict.get('seeds', 0)}"
        after = after if verdict["caught"] else "missed"
        print(f"{plant.layer:9} {plant.name:40} {after:>10}  {verdict['caught'][:100].partition(chr(10))[0]}")
    times = sorted(verdict["seconds"] for _, verdict in caught if "seconds" in verdict)
    print(f"planted                         {len(chosen)}, of which {len(known)} have a verdict")
    print(f"caught by the unit tests alone  {sum(bool(verdict['unit']) for _, verdict in known)}")
    print(f"not caught by them              {len(counted)}")
    share = len(caught) / len(counted) if counted else 0.0
    print(f"of these caught here            {len(caught)} ({share:.1%})")
    if times:
        print(f"after simulated seconds         median {times[len(times) // 2]:.1f}, most {times[-1]:.1f}")
    return 0 if share >= CAUGHT_MIN else 1
