"""The state that a synchronous engine's calls share: its components, its batch count, and whether it is usable."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils.fabric import allowing_any_backward
from wavelet._utils.waiting import NoProgressError
from wavelet.devices import make_own_device, tensors_in
from wavelet.devices.host import host_copies
from wavelet.engine.common.forward_overlap import lasting_obstacle, overlap_line
from wavelet.engine.common.meeting import meet_ranks
from wavelet.engine.common.options import Options
from wavelet.engine.common.runtime import OneCall
from wavelet.engine.common.step import FinishedStep, Step
from wavelet.engine.common.validation import check_inside_model
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.peers import Peers
from wavelet.engine.runner.runner import Runner
from wavelet.engine.runner.shares import Shares
from wavelet.engine.synchronous.update.updater import Updater
from wavelet.exchange import ExchangeError
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.optimizers import optimizer_step
from wavelet.tape.entry.scopes import ModelScope, leave_alone

if TYPE_CHECKING:
    from wavelet.engine.synchronous.ranks.rank_sync import RankSync
    from wavelet.engine.synchronous.ranks.sharded import Sharding
    from wavelet.exact_waves.ddp import DdpWaves
    from wavelet.exact_waves.waves import ExactWaves


class EngineCore:
    """Builds the engine's components, guards each call, and describes each batch to the `Runner`.

    Attributes:
        ranks: The synchronization with other ranks under an exchange, or None.
        sharding: The coordination with other ranks under FSDP2, or None.
        exact_waves: The waves of ``AllReduce(overlap_forward=True)``, on the exchange or on DDP, or None.
        hooks: The stack that removes the engine's hooks from the optimizer when the engine ends.
        has_stepped: Whether the user's loop has called ``step``.
        uses_backward: Whether the user's loop has called ``backward``.
    """

    def __init__(
        self, model: nn.Module, optimizer: Optimizer, options: Options, waves: int, clock: RehearsalClock
    ) -> None:
        self.optimizer = optimizer
        self.options = options
        self.waves = waves
        self.model = Model(model, optimizer, compile=options.compile)
        self.device = make_own_device(self.model.device)
        self.calls = OneCall()
        self.hooks = ExitStack()
        if self.model.device.type == "cuda":
            self.hooks.enter_context(optimizer_step.counters_on_host(optimizer))
        self.num_batches = 0
        self.is_closed = False
        self._is_exchanging = False  # whether other ranks wait for this one, so that an error must end them too
        self.has_stepped = False
        self.uses_backward = False
        self._simulated_overlap = 0
        self._failure: BaseException | None = None
        self.ranks: RankSync | None = None
        if options.exchange is not None:
            check_inside_model(optimizer, model)
        self.exchange = meet_ranks(options, model, optimizer, self.model.device, waves)
        if options.exchange is not None:
            from wavelet.engine.synchronous.ranks import rank_sync  # a single rank loads neither this nor sharded

            self.ranks = rank_sync.RankSync(self.exchange, self.model, optimizer, options, waves)
        self._forgotten = weakref.finalize(self, self.exchange.forget)
        self._overlap_obstacle = lasting_obstacle(options, model)
        self.exact_waves = self._start_waves() if options.overlap_forward and self._overlap_obstacle is None else None
        self.updater = Updater(self.model, optimizer, options, self.exchange, self.ranks)
        self.runner = Runner(self.model, optimizer, self.device, self.exchange, options, waves, clock)
        fast_path = self.runner.fast_path
        # With ``leave_alone``, neither the launcher nor an evaluator changes how the plain loop trains the model.
        self._scope = ModelScope(model, leave_alone if fast_path.switches is None else fast_path.claim_outside)
        self.sharding: Sharding | None = None
        if self.model.is_sharded:
            from wavelet.engine.synchronous.ranks import sharded

            self.sharding = sharded.Sharding(self.model)

    def _start_waves(self) -> ExactWaves | DdpWaves:
        if self.ranks is not None:
            return self.ranks.start_waves()
        from wavelet.exact_waves.ddp import DdpWaves

        return DdpWaves(self.model.wrappers.__contains__)

    def abandon(self, error: BaseException | None) -> None:
        """End the engine without an update. An ``error`` ends the other ranks too."""
        if self.is_closed:
            return
        self.is_closed = True
        if self.exact_waves is not None:
            self.exact_waves.close()
        self._forgotten.detach()
        self.hooks.close()
        self._scope.close()
        self.runner.close()
        self.updater.drop_spare_gradients()
        if error is None:
            self.exchange.close()
        else:
            self.exchange.fail(error)

    def check(self) -> None:
        """Raise if the engine or another rank has failed."""
        if self._failure is not None:
            raise RuntimeError("this engine has stopped after an error: make a new one.") from self._failure
        if self.ranks is not None and not self.is_closed:
            self.ranks.check()

    def check_open(self) -> None:
        """Raise if the engine is closed, or if it or another rank has failed."""
        self.check()
        if self.is_closed:
            raise RuntimeError("this engine is closed: make a new one, or use drain() where training goes on later.")

    @contextmanager
    def call(self, *, runs_forward: bool = False) -> Iterator[None]:
        """Surround a call. An error leaves the engine usable, unless a wave hangs or other ranks wait for this one.

        Exact waves finish their update first, unless the call ``runs_forward`` to overlap it.
        """
        with self.calls, allowing_any_backward():
            try:
                self.check_open()
                self.device.enter()
                if self.exact_waves is not None and not runs_forward:
                    self.exact_waves.finish("engine.drain() or a similar call has finished the update")
                if self.ranks is not None:
                    self.ranks.report_writes()
                yield
            except BaseException as error:
                if self._is_exchanging or isinstance(error, (NoProgressError, ExchangeError)):
                    self._failure = error
                    self.abandon(error)
                raise
            finally:
                self._is_exchanging = False

    def copying(self, batch: Any) -> AbstractContextManager[None]:
        """Surround the work on a batch, whose values the host then reads from a GPU only once."""
        return host_copies(tensors_in(batch)) if self.model.device.type == "cuda" else nullcontext()

    def context(self, batch: Any, *, accumulates: bool, sends: bool) -> BatchContext:
        """Return the context of the next batch. ``sends`` says whether the ranks reduce the gradient during it."""
        if self.ranks is None:
            overlapped_bytes = self._simulated_overlap
        else:
            overlapped_bytes = self.ranks.overlapped_bytes() if sends else 0
        return BatchContext(
            batch,
            self.model,
            self.options.tuning,
            number=self.num_batches,
            accumulates=accumulates,
            fuses_update=self.options.tuning.fused and not self.uses_backward,
            overlapped_bytes=overlapped_bytes,
        )

    def peers(self, context: BatchContext, on_begin: Callable[[], None] | None, *, sends: bool) -> Peers:
        """Return the other ranks, as a batch sees them.

        ``on_begin``, unless it is None, is called once before the first forward, when the batch is certain to run.
        ``sends`` says whether the exchange sends the gradient, starting in this batch's last backward.
        """
        if self.sharding is not None:
            return self.sharding.peers(context, self.options, on_begin)
        if self.ranks is not None:
            return self.ranks.peers(context.batch, on_begin, sends=sends)
        return Peers(on_begin)

    def finished(self, shares: Shares, norm: Tensor | None) -> Step:
        """Count a batch, and return what the caller gets for it.

        ``shares`` holds the batch's loss and outputs, and ``norm`` is the gradient norm of the update that followed, if
        any.
        """
        self.count_batches(self.num_batches + 1)
        waves = self.exact_waves
        overlap = self._overlap_obstacle if waves is None else overlap_line(waves.counts.obstacle)
        if overlap is not None:
            self.runner.add_to_report(overlap)
        to_host = self.device.to_host
        return FinishedStep(
            self.num_batches - 1,
            to_host(shares.loss(), 0),
            shares.outputs,
            None if norm is None else to_host(norm, 0),
            len(shares.results),
        )

    def count_batches(self, total: int) -> None:
        """Note how many batches have run."""
        self.num_batches = total
        if self.ranks is not None:
            self.ranks.count_batches(total)

    def begin_exchange(self) -> None:
        """Note that any other ranks wait for this one until the call ends."""
        self._is_exchanging = self.ranks is not None

    def note_step(self) -> None:
        """Note that the engine makes the updates."""
        self.has_stepped = True

    def note_backward(self) -> None:
        """Note that the user's loop makes the updates."""
        self.uses_backward = True
        if self.has_stepped:  # the user will hold this gradient, and could not resize a spare one
            self.updater.drop_spare_gradients()

    def simulate_overlap(self, overlapped_bytes: int) -> None:
        """Describe batches as if ranks sent so many bytes during each last backward."""
        self._simulated_overlap = overlapped_bytes
