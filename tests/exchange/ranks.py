"""Runs a function in one process per rank and returns the results, or runs a command as torchrun would."""

import contextlib
import gc
import os
import pickle
import tempfile
import warnings
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from tests.support import processes
from tests.support.models import assert_same
from tests.tools.cli.conftest import command_line
from wavelet import ScheduleWarning


def run(function, size, *arguments, codes=(0,)):
    """``function(rank, size, *arguments)`` on each of ``size`` ranks; their results in order.

    ``function`` must be importable. Fails with what a rank printed if one does not end with one of ``codes``.
    """
    with started(function, size, *arguments) as (folder, ranks):
        outputs = [rank.communicate()[0].decode(errors="replace") for rank in ranks]
        printed = "\n".join(output[-3000:] for output in outputs)  # a rank often fails because another has
        for number, rank in enumerate(ranks):
            assert rank.returncode in codes, f"rank {number} ended with {rank.returncode}:\n{printed}"
            assert (folder / f"result{number}").exists(), f"rank {number} has left no result:\n{printed}"
        return [pickle.loads((folder / f"result{rank}").read_bytes()) for rank in range(size)]


def run_all(function, size, cases):
    """`run` for the arguments in each of ``cases``, by processes that start once."""
    return list(zip(*run(_each, size, function, cases), strict=True))


def _each(rank, size, function, cases):
    return [function(rank, size, *case) for case in cases]


@contextlib.contextmanager
def commanded(*arguments, size=2, function=command_line):
    """The processes of ``wavelet`` with ``arguments`` on all ranks of a torchrun that needs no time to start."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)  # as torchrun's, on any free port
    calls = [(_be_torchruns, rank, size, store.port, function, list(map(str, arguments))) for rank in range(size)]
    with processes.started(*calls, env={**os.environ, "GLOO_SOCKET_IFNAME": "lo"}) as ranks:
        yield ranks


def command(*arguments, size=2, code=0, function=command_line):
    """What they print."""
    with commanded(*arguments, size=size, function=function) as ranks:
        printed = "".join(rank.communicate()[0].decode(errors="replace") for rank in ranks)
        assert [rank.returncode for rank in ranks] == [code] * size, printed
    return printed


def assert_all_resume(folder, function):
    """``function(folder)`` on two ranks leaves in a file of each: its weights, and those of a run that was resumed."""
    command(folder, function=function)
    first, *others = (weights for rank in range(2) for weights in torch.load(f"{folder}/{rank}.pt"))
    for other in others:
        assert_same(first, other)


def _be_torchruns(rank, size, port, function, arguments):
    torch.set_num_threads(1)
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), TORCHELASTIC_RUN_ID="none")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), TORCHELASTIC_USE_AGENT_STORE="True")
    function(*arguments)


def failures(size, function, *arguments):
    """Of each rank, what `fail_with` gives.

    A process whose engine has failed ends at once with 1 if other ranks never came to a collective that it started.
    """
    return run(fail_with, size, function, *arguments, codes=(0, 1))


def fail_with(rank, size, function, *arguments):
    """The error that ``function`` raises on this rank."""
    try:
        function(rank, size, *arguments)
    except Exception as error:
        return type(error).__name__, str(error)
    return None


@contextlib.contextmanager
def started(function, size, *arguments):
    """The processes of `run`, and the folder of their results; those that still run at the end are killed."""
    # Torch's record of the last collectives would grow while memory is measured.
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "TORCH_FR_BUFFER_SIZE": "0"}
    with tempfile.TemporaryDirectory() as name:
        calls = [(_be_a_rank, Path(name), rank, size, function, arguments) for rank in range(size)]
        with processes.started(*calls, env=environment) as ranks:
            yield Path(name), ranks


def _be_a_rank(folder, rank, size, function, arguments):
    torch.set_num_threads(2)
    warnings.simplefilter("error", ScheduleWarning)  # as in the process of the test
    meet = f"file://{folder}/meet"
    dist.init_process_group("gloo", init_method=meet, rank=rank, world_size=size, timeout=timedelta(hours=1))
    dist.barrier()  # or a rank with nothing to do may leave while another is still connecting to it
    result = function(rank, size, *arguments)
    (folder / f"result{rank}").write_bytes(pickle.dumps(result))
    # DDP lies in cycles and owns the group too: left to the end of Python, a thread of gloo's that gives up a hook's
    # callback then wants the interpreter's lock, which aborts the process.
    gc.collect()
    dist.destroy_process_group()
