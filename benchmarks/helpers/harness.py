"""Runs the functions of a script in ``benchmarks/`` in worker processes, and stores its results.

A function's arguments and its return value go through JSON. It may call `launch.pause` to take turns.
"""

import importlib.util
import inspect
import json
import os
import sys
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from wavelet._utils.turns import RunFailed
from wavelet.devices.allocator import VARIABLE, allocator_in_use, install_pool
from wavelet.jobs import FineTuning, load
from wavelet.jobs.suite import data_file
from wavelet.tools.bench import worker
from wavelet.tools.bench.bf16 import is_bf16_fast
from wavelet.tools.bench.hosts import Hosts, why_not
from wavelet.tools.bench.launch import Launch, Workers
from wavelet.tools.bench.provenance import provenance
from wavelet.tools.report.outputfile import JsonFile

BENCHMARKS = Path(__file__).resolve().parents[1]
NUM_RANKS = 2
WITH_BF16_UNITS = "bf16_units.json"
"""The name of a script's results from a processor with units for bfloat16."""


class ScriptCall(NamedTuple):
    """A call that can be pickled, although a script's functions cannot: a worker has another ``__main__``."""

    path: str
    function: str
    arguments: str

    @classmethod
    def of(cls, function: Callable[..., Any], arguments: Mapping[str, Any]) -> ScriptCall:
        path = Path(inspect.getfile(function)).resolve()
        return cls(str(path), function.__name__, json.dumps(arguments, default=os.fspath))

    def load(self) -> Callable[[], Any]:
        """Import the script, and return the function with its arguments."""
        spec = importlib.util.spec_from_file_location("benchmark_script", self.path)
        assert spec is not None
        assert spec.loader is not None
        script = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(script)
        return partial(getattr(script, self.function), **json.loads(self.arguments))


def download(name: str, folder: str | Path | None) -> None:
    """Check the data and cache the model, which the hosts cannot download."""
    try:
        data_file(name, str(folder))
        if not os.environ.get("HF_HUB_OFFLINE"):
            load(name, fine_tuning=FineTuning(str(folder)))
    except ValueError as error:
        raise SystemExit(str(error)) from None


def launch_of(function: Callable[..., Any], environment: Mapping[str, str], /, **arguments: Any) -> Launch:
    """Describe a worker that calls a top-level function of a script. Its result is the field ``value``."""
    return Launch(partial(_call_here, ScriptCall.of(function, arguments)), _with_benchmarks(environment))


def call(function: Callable[..., Any], environment: Mapping[str, str], /, **arguments: Any) -> Any:
    """Call a function in a fresh process, and return its value."""
    with Workers([launch_of(function, environment, **arguments)], timeout=None) as workers:
        return workers.receive()[0]["value"]


def run_ranks(function: Callable[..., None], rate: str | None, /, **arguments: Any) -> bool:
    """Call a function on each of two hosts, in a process group and with the pool. Returns whether both succeeded.

    The hosts reach only each other, so pretrained models must be cached.
    """
    if reason := why_not():
        raise SystemExit(f"This benchmark needs network namespaces, but {reason}.")
    script_call = ScriptCall.of(function, arguments)
    environment = _with_benchmarks({**os.environ, VARIABLE: "pool", "HF_HUB_OFFLINE": "1"})
    with tempfile.TemporaryDirectory() as folder, Hosts(NUM_RANKS, rate=rate) as hosts:
        launches = [
            Launch(partial(_call_on_rank, rank, f"{folder}/store", script_call), environment, host)
            for rank, host in enumerate(hosts)
        ]
        try:
            with Workers(launches, timeout=None) as workers:
                workers.receive()
        except RunFailed as failure:
            print(failure.details, failure.reason, sep="\n", file=sys.stderr)
            return False
    return True


def run_script(entry: Callable[[], None]) -> None:
    """Call a script's entry point. If a worker fails, exit with what it said."""
    try:
        entry()
    except RunFailed as failure:
        raise SystemExit(f"{failure.details}\nA worker failed: {failure.reason}") from None


def _with_benchmarks(environment: Mapping[str, str]) -> dict[str, str]:
    search_path = os.pathsep.join(filter(None, [environment.get("PYTHONPATH"), str(BENCHMARKS)]))
    return {**environment, "PYTHONPATH": search_path}


def _call_here(script_call: ScriptCall) -> dict[str, Any]:
    return {"value": script_call.load()()}


def _call_on_rank(rank: int, rendezvous: str, script_call: ScriptCall) -> dict[str, Any]:
    function = script_call.load()
    install_pool()
    worker.set_up_process("cpu", None)
    with worker.process_group(rendezvous, rank, NUM_RANKS):
        value = function()
        dist.barrier()
    return {"value": value}


def conditions() -> dict[str, Any]:
    """Describe what this rank measures on."""
    threads = torch.get_num_threads()
    return {**provenance(), "allocator": allocator_in_use(), "threads": threads}


def for_this_processor(results: Path) -> Path:
    """Return the file for a script's results. Those from a processor with bf16 units make tables of their own."""
    return results.with_name(WITH_BF16_UNITS) if is_bf16_fast() else results


def read_results(path: str | Path) -> dict[str, Any]:
    """Return the fields of a result file, or none if there is no file."""
    return json.loads(Path(path).read_text(encoding="utf-8")) if Path(path).exists() else {}


def store(path: str | Path, section: str, entries: Mapping[str, Any]) -> None:
    """On rank 0, replace some entries of a section of a JSON file, which other invocations may write to as well."""
    import fcntl

    if dist.is_initialized() and dist.get_rank():
        return
    folder = os.open(Path(path).parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        results = read_results(path)
        results.setdefault(section, {}).update(entries)
        if "versions" in results and all("versions" in entry for entry in results[section].values()):
            results = {section: results[section]}  # The rest describes a run of which no entry is left.
        JsonFile(Path(path), force=True).write(results)
    finally:
        os.close(folder)


def read_cases(path: str | Path) -> dict[str, Any]:
    """Return the cases of a result file by name, or none if there is no file."""
    return dict(read_results(path).get("cases", {}))


def store_case(path: str | Path, name: str, result: Mapping[str, Any]) -> None:
    """On rank 0, add or replace one case of a result file, with the machine and the commit that measured it."""
    store(path, "cases", {name: {**result, **provenance()}})
