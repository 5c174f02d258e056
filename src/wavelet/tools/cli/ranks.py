"""Runs a command under torchrun: sets up the process group, prints only on rank 0, and exits at once on failure."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import Any

from wavelet.tools.report.progress import tell


def default_store() -> Any:
    """The store that the ranks share. Only a run on several ranks imports torch for it."""
    from wavelet._utils._torch import distributed

    return distributed.default_store()


def num_ranks(environment: Mapping[str, str] = os.environ) -> int:
    """How many ranks torchrun has started; 1 without it."""
    text = environment.get("WORLD_SIZE", "")
    return int(text) if text.isdecimal() else 1


def is_first() -> bool:
    """Whether this process is rank 0, which prints and writes files."""
    return num_ranks() == 1 or os.environ.get("RANK") == "0"


def speaker() -> str:
    """Return the prefix that names this rank in a message that other ranks may not print."""
    return "wavelet" if num_ranks() == 1 else f"wavelet (rank {os.environ.get('RANK')})"


def say_once(sentence: str) -> None:
    """Print an error message that several ranks may have, only on the first rank that gets here.

    The other ranks wait for the print: once one rank exits, torchrun ends the rest, and the message would be lost.
    """
    if num_ranks() == 1:
        tell(sentence, sys.stderr)
        return
    import torch.distributed as dist

    if not dist.is_initialized():
        tell(sentence, sys.stderr)
        return
    store = default_store()
    if store.add(sentence, 1) == 1:
        tell(sentence, sys.stderr)
        store.set("said", sentence)
    else:
        with contextlib.suppress(dist.DistError):
            store.wait(["said"], timedelta(seconds=5))


def noted(batches: Iterator[Any]) -> Iterator[Any]:
    """Yield the batches, and publish the first batch's fingerprint to the other ranks, for `all_began_alike`."""
    if num_ranks() == 1:
        yield from batches
        return
    from wavelet.devices import tensors_in
    from wavelet.devices.fingerprint import fingerprints

    for first in batches:
        prints = [fingerprints([tensor]) for tensor in tensors_in(first)]
        default_store().set(f"first batch of {os.environ['RANK']}", repr(prints))
        yield first
        break
    yield from batches


def all_began_alike() -> bool:
    """Whether all ranks were given the same first batch; False if some have none yet."""
    names = [f"first batch of {rank}" for rank in range(num_ranks())]
    return num_ranks() > 1 and default_store().check(names) and len({default_store().get(name) for name in names}) == 1


def seed_rank(seed: int) -> None:
    """Give each rank its own seed, so that ranks draw different samples and dropout masks.

    Call it after building the job, which must be the same on all ranks.
    """
    if num_ranks() > 1:
        from wavelet.jobs.job import set_seeds

        set_seeds((seed + int(os.environ["RANK"])) % 2**32)


@contextlib.contextmanager
def meet() -> Iterator[None]:
    """On several ranks, initialise torch.distributed for this block, and discard stdout on all ranks but rank 0."""
    if num_ranks() == 1:
        yield
        return
    import torch
    import torch.distributed as dist

    from wavelet.exchange.transport.ranks import prefer_launch_order

    store, rank, size = next(dist.rendezvous("env://"))  # type: ignore[attr-defined]
    # torchrun's store survives a restart, with the stale addresses of the earlier ranks (seen in torch 2.13).
    attempt = dist.PrefixStore(f"attempt {os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}", store)  # type: ignore[attr-defined]
    backend = "gloo"
    if torch.cuda.is_available():
        if (local := int(os.environ.get("LOCAL_RANK", "0"))) < torch.cuda.device_count():
            torch.cuda.set_device(local)  # for a job that puts its model on "cuda"
        backend = "cpu:gloo,cuda:nccl"
        prefer_launch_order()
    dist.init_process_group(backend, store=attempt, rank=rank, world_size=size)
    with contextlib.ExitStack() as quiet:
        if not is_first():
            quiet.enter_context(contextlib.redirect_stdout(quiet.enter_context(open(os.devnull, "w"))))  # noqa: PTH123
        yield
    dist.destroy_process_group()


def recorded[Result](function: Callable[..., Result]) -> Callable[..., Result]:
    """On several ranks, wrap ``function`` so that torchrun reports the exception of the rank that failed first."""
    if num_ranks() == 1:
        return function
    from torch.distributed.elastic.multiprocessing.errors import record

    wrapped: Any = record(function)
    return wrapped  # type: ignore[no-any-return]


def leave(code: int) -> int:
    """Return the exit code, or exit at once if one of several ranks fails, since a broken process group may hang."""
    if code and num_ranks() > 1:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
    return code
