"""Coordinates the ranks that save a checkpoint together, so that a failure on one is raised on all."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist

from wavelet.exchange.groups import group_of, private_group
from wavelet.exchange.transport.heartbeat import transport_line


class CheckpointError(RuntimeError):
    """A checkpoint could not be written or read. Other checkpoints are unaffected."""


def reason(error: BaseException) -> str:
    """Describe an error in a few words. If an `OSError` has caused it, use the operating system's message."""
    seen: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and link not in seen:
        if isinstance(link, OSError) and link.strerror:
            return link.strerror
        seen.append(link)
        link = link.__cause__ or link.__context__
    if isinstance(error, CheckpointError):  # another rank's reason
        return str(error)
    line = next(iter(str(error).splitlines()), "")
    return f"{type(error).__name__}: {line}" if line else type(error).__name__


@contextmanager
def _reporting_lost_ranks() -> Iterator[None]:
    """Surround a collective, and turn its failure into a `CheckpointError` that says that a rank was lost."""
    try:
        yield
    except RuntimeError as error:
        text = f"another rank has stopped, or is cut off, and a checkpoint needs all ({transport_line(error)})."
        raise CheckpointError(text) from error


class SavingRanks:
    """The ranks that save or load together, or a single rank if torch.distributed is not initialized.

    They get their own gloo group, because checkpoints are written during the training's collectives, and the
    collectives of one group must have the same order on all ranks.

    Args:
        group: The ranks, as a ProcessGroup or a one-dimensional DeviceMesh, or None for all ranks.
    """

    def __init__(self, group: Any = None) -> None:
        self.group: Any = None
        self.rank, self.size = 0, 1
        if dist.is_available() and dist.is_initialized():
            with _reporting_lost_ranks():
                self.group = private_group(group_of(group), "gloo")
            self.rank, self.size = dist.get_rank(self.group), dist.get_world_size(self.group)
        elif group is not None:
            raise ValueError("group was given, and torch.distributed is not initialised: initialise it first.")

    def check(self) -> None:
        """Raise a ValueError if torch.distributed is initialized, but this object has no process group.

        Each rank would then act as rank 0, and all would write the same files.
        """
        if self.group is None and dist.is_available() and dist.is_initialized():
            raise ValueError(
                "Checkpoints was made before torch.distributed was initialised, or is closed: make one afterwards."
            )

    def gather[T](self, value: T) -> list[T]:
        """The values of all ranks, on every rank."""
        values: list[Any] = [value] * self.size
        if self.size > 1:
            with _reporting_lost_ranks():
                dist.all_gather_object(values, value, group=self.group)
        return values

    def of_first[T](self, function: Callable[[], T]) -> T:
        """Call ``function`` on rank 0, and return its result or raise its error on every rank."""
        found: list[Any] = [None, None]
        if self.rank == 0:
            try:
                found[0] = function()
            except Exception as error:
                found[1] = error
        if self.size > 1:
            with _reporting_lost_ranks():
                dist.broadcast_object_list(found, src=dist.get_global_rank(self.group, 0), group=self.group)
        if found[1] is not None:
            raise found[1]
        return found[0]  # type: ignore[no-any-return]

    def together[T](self, function: Callable[[], T], what: str) -> T:
        """Call ``function`` on every rank, and return its result only if no rank has failed.

        A rank that fails raises its own error. The other ranks raise an error whose message begins with ``what``.

        Raises:
            ValueError: The function has raised a ValueError on another rank.
            CheckpointError: The function has raised any other error on another rank.
        """
        value, own_error = None, None
        try:
            value = function()
        except Exception as error:
            own_error = error
        errors = self.gather(None if own_error is None else (isinstance(own_error, ValueError), str(own_error)))
        if own_error is not None:
            raise own_error
        for rank, raised in enumerate(errors):
            if raised is not None:
                kind = ValueError if raised[0] else CheckpointError
                raise kind(f"{what}: rank {rank} raised an error ({raised[1]}).")
        return value  # type: ignore[return-value]

    def close(self) -> None:
        """Destroy the process group."""
        if self.group is not None and dist.is_initialized():
            dist.destroy_process_group(self.group)
        self.group = None
