"""Connects the synchronous runtime to an exchange, which sees it as waves that share the same parameters."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch import self_tests
from wavelet._utils._torch.ddp_calls import noticing_ddp_calls
from wavelet._utils._torch.tensors import version_of
from wavelet._utils.waiting import Turns
from wavelet.devices.fingerprint import fingerprints
from wavelet.devices.gradients import Gradients, give_gradients, take_gradients
from wavelet.engine.common.options import Options
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.peers import Peers
from wavelet.exact_waves.counts import WaveCounts
from wavelet.exchange import Count, Exchange, ExchangeRuntime, Share
from wavelet.exchange.exchange import largest_rate
from wavelet.exchange.sync.halves import AllReduceInHalves
from wavelet.exchange.sync.rows import embeddings_of
from wavelet.optimizers import Numbers, changed_entries, read_hyper_parameters

if TYPE_CHECKING:
    from wavelet.exact_waves.waves import ExactWaves


class RankSync(ExchangeRuntime):
    """Drives the exchange through each update, and answers its calls as an `ExchangeRuntime`.

    Every update belongs to the last wave, as it does in saved states.

    Attributes:
        waves: What holds the second half of each all-reduce, if that may overlap the next forward.
    """

    waves: ExactWaves | None = None

    def __init__(self, exchange: Exchange, model: Model, optimizer: Optimizer, options: Options, waves: int) -> None:
        weights = [list(model.parameters) for _ in range(waves)]
        super().__init__(weights, model.buffers.values(), embeddings_of(model.module), Turns(options.timeout))
        self.num_parts, self.loss_counts = options.settings.accumulate, {}
        self._exchange = exchange
        self._model = model
        self._optimizer = optimizer
        self._wave = waves - 1
        self._bounded = options.memory_limit is not None
        self._parameters = model.parameters
        self._indexes = {id(parameter): index for index, parameter in enumerate(model.parameters)}
        self._numbers = Numbers(read_hyper_parameters(optimizer))
        self._num_groups = len(optimizer.param_groups)
        self._listener: Callable[[int], None] | None = None
        self._complete: Callable[[Iterable[Tensor]], None] | None = None  # only during the last backward
        self._inverse_scale = 1.0
        self._share = Share()
        self._num_batches = 0
        self.remember_weights()
        exchange.attach(self)
        exchange.watch()
        for wrapper in model.wrappers:
            self.give_way_to(wrapper)

    def give_way_to(self, wrapper: nn.Module) -> None:
        """From now on, send nothing during a backward if this DDP module has any of the model's parameters.

        DDP reads and replaces gradients until the backward ends, so the exchange must not take any before that.
        """
        if any(id(parameter) in self._indexes for parameter in wrapper.parameters()):
            self._listener = None

    def peers(self, batch: Any, on_begin: Callable[[], None] | None, *, sends: bool) -> ExchangePeers:
        """Return the hooks through which one batch communicates."""
        return ExchangePeers(self, batch, on_begin, sends=sends)

    @property
    def on_complete(self) -> Callable[[Tensor], None] | None:
        """The callback for a parameter whose gradient is complete, or None if nothing is sent during the backward."""
        return None if self._listener is None else self._completed

    def overlapped_bytes(self) -> int:
        """Return how many bytes the exchange can send during the last backward."""
        if self._listener is None:
            return 0
        return sum(
            parameter.nbytes
            for index, parameter in enumerate(self._parameters)
            if parameter.requires_grad and index not in self.embeddings
        )

    def weigh(self, share: Share, counts: dict[str, float] | None = None) -> None:
        """Set the weight of this rank's gradient, and the counts, such as of tokens, that its loss may divide by."""
        self._share = share
        self.loss_counts = counts or {}

    def unscale_by(self, inverse_scale: float) -> None:
        """Set the factor by which gradients are multiplied to undo the loss scale."""
        self._inverse_scale = inverse_scale

    def count_batches(self, num_batches: int) -> None:
        """Set the number of batches that have run, which other ranks are told if they wait for this one."""
        self._num_batches = num_batches

    def check(self) -> None:
        """Raise the error if another rank has failed."""
        if self.turns.failure is not None:
            raise self.turns.failure

    def start_waves(self) -> ExactWaves:
        """Create and return ``waves``."""
        from wavelet.exact_waves.waves import ExactWaves

        assert isinstance(self._exchange, AllReduceInHalves)
        peering, model = self._exchange.peering, self._model.module
        self.waves = ExactWaves(self._parameters, peering, WaveCounts(), is_borrowed=False, model=model)
        return self.waves

    def begin(self, count: int, trained: Sequence[bool]) -> Count:
        """Announce an update to which this rank gives ``count`` batches.

        ``trained`` says for each parameter whether it may get a gradient.

        Raises:
            ValueError: The model's parameters are no longer those that the ranks have agreed on.
        """
        if list(map(id, self._model.parameters)) != list(self._indexes):
            raise ValueError("the model's parameters have changed since the ranks connected: make a new engine.")
        groups = read_hyper_parameters(self._optimizer)
        self.loss_counts = {}
        if len(groups) != self._num_groups:
            self._numbers = Numbers(groups, self._numbers.room)
            self._num_groups = len(groups)
        numbers, rate = self._numbers.read(groups), largest_rate(groups)
        batch_count = self._exchange.begins(self._wave, self._num_batches, count, numbers, rate, trained)
        if batch_count.must_be_known:
            self._wait_for_total(batch_count)
        return batch_count

    def begin_at_flush(self, count: int, trained: Sequence[bool]) -> bool:
        """Announce an update with this rank's ``count`` leftover batches. Return False if no update is left."""
        if not self._exchange.joins(self._wave):
            if count:
                self.begin(count, trained)
            return bool(count)
        # Even without batches of its own, this rank takes part while any other rank has some.
        batch_count = self.begin(count, trained)
        if self._wait_for_total(batch_count):
            return True
        self._exchange.skip(self._wave)
        return False

    def before_forward(self) -> None:
        """Tell the exchange that a batch's first forward follows."""
        self.buffers[:] = self._model.buffers.values()
        self._exchange.before_forward(self._wave)

    def after_forward(self, batch: Any) -> None:
        """Tell the exchange that a batch's last forward has run."""
        self.buffers[:] = self._model.buffers.values()
        self._exchange.after_forward(self._wave, batch)

    @contextmanager
    def last_backward(self, complete: Callable[[Iterable[Tensor]], None]) -> Iterator[None]:
        """Surround the last backward before an update. ``complete`` makes some parameters' gradients final."""
        self._complete = complete
        try:
            with self._exchange.backward(self._wave):
                yield
        finally:
            self._complete = None

    def finish(self) -> float:
        """Make ``.grad`` the unscaled sum over the ranks, and return what to divide it by."""
        own = take_gradients(self._parameters)
        if self.waves is None:
            total, divisor = self._exchange.finish(self._wave, own, self._share)
            give_gradients(self._parameters, total)
            return divisor
        assert isinstance(self._exchange, AllReduceInHalves)
        mean, buckets = self._exchange.reduce_scatter(self._wave, own, self._share)
        give_gradients(self._parameters, mean)
        self.waves.receive(buckets)
        return 1.0

    @contextmanager
    def agreed_settings(self) -> Iterator[None]:
        """Temporarily give the optimizer the ranks' mean hyperparameters, so that their weights stay equal."""
        numbers = self._exchange.numbers(self._wave)
        local_settings = read_hyper_parameters(self._optimizer)
        agreed_settings = local_settings if numbers is None else self._numbers.replaced(local_settings, numbers)
        changes = list(map(changed_entries, local_settings, agreed_settings))
        originals = [
            {name: group[name] for name in changed}
            for group, changed in zip(self._optimizer.param_groups, changes, strict=True)
        ]
        self._update_groups(changes)
        try:
            yield
        finally:
            self._update_groups(originals)  # a scheduler may compute the next rate from this rank's own

    def _update_groups(self, entries_by_group: Sequence[Mapping[str, Any]]) -> None:
        for group, entries in zip(self._optimizer.param_groups, entries_by_group, strict=True):
            group.update(entries)

    def updated(self) -> None:
        """Tell the exchange that the update has been made."""
        self._exchange.updated(self._wave)
        self.remember_weights()

    def settle(self) -> None:
        """Synchronize the ranks' models after their last updates."""
        self.buffers[:] = self._model.buffers.values()
        self._exchange.settle()
        self.remember_weights()

    def remember_weights(self, *, closely: bool = False) -> None:
        """Record the weights' versions. With ``closely``, also hash the values, to notice writes to ``.data``."""
        self._versions = [version_of(parameter) for parameter in self._parameters]
        needs_values = closely and not self._exchange.alike
        self._fingerprints = fingerprints(self._parameters) if needs_values else None

    def report_writes(self) -> None:
        """Tell the exchange, which may keep copies, which weights the user has changed since `remember_weights`."""
        before = self._fingerprints or self._versions
        self.remember_weights(closely=self._fingerprints is not None)
        now = self._fingerprints or self._versions
        for index, (new_mark, old_mark) in enumerate(zip(now, before, strict=True)):
            if new_mark != old_mark:
                self._exchange.rewritten(index)
        self._fingerprints = None

    # The exchange calls the following methods; `ExchangeRuntime` documents them.

    def describe(self) -> dict[str, Any]:
        return {"batches": self._num_batches, "doing": f"after submitting {self._num_batches} batches"}

    def round_share(self, wave: int, number: int) -> Share | None:
        # A budget has no room for the copies that sending during the backward makes beside the activations.
        return None if self._bounded else self._share

    def take_gradients(self, wave: int, indexes: Sequence[int]) -> Gradients:
        """Hand over the gradients of the parameters at ``indexes``, which the last backward has completed."""
        assert self._complete is not None
        parameters = [self._parameters[index] for index in indexes]
        self._complete(parameters)
        return take_gradients(parameters)

    def inverse_loss_scale(self, wave: int) -> float:
        return self._inverse_scale

    def add_gradient_listener(self, wave: int, listener: Callable[[int], None]) -> None:
        """Register ``listener`` to get a parameter's index when the last backward has accumulated its gradient.

        The listener is ignored unless ``wave`` is the last wave and the self-test allows sending during a backward.
        """
        if wave == self._wave and not self_tests.obstacle(self_tests.SENDING_EARLY):
            self._listener = listener

    def _wait_for_total(self, batch_count: Count) -> int:
        """Wait until it is known how many batches all ranks give to an update, and return that."""
        self.wait_until(self._num_batches, lambda: batch_count.known)
        return batch_count.total

    def _completed(self, parameter: Tensor) -> None:
        """Tell the exchange that a gradient is complete, unless it belongs to a tensor outside the model."""
        if self._listener is None:
            return
        if id(parameter) in self._indexes and parameter.grad is not None:
            self._listener(self._indexes[id(parameter)])


class ExchangePeers(Peers):
    """Connects one batch to an exchange. With ``sends``, its last backward sends the gradient to the other ranks."""

    def __init__(self, ranks: RankSync, batch: Any, on_begin: Callable[[], None] | None, *, sends: bool) -> None:
        super().__init__(on_begin)
        self._ranks = ranks
        self._batch = batch
        self._has_begun = False
        self._sends = sends

    def begin(self) -> None:
        super().begin()
        if not self._has_begun:
            self._has_begun = True
            self._ranks.before_forward()

    def on_complete(self) -> Callable[[Tensor], None] | None:
        return self._ranks.on_complete if self._sends else None

    @contextmanager
    def forward(self) -> Iterator[None]:
        with ExitStack() as stack:
            if self.on_complete() is not None:  # the loss may call the model through a wrapper of its own
                stack.enter_context(noticing_ddp_calls(self._ranks.give_way_to))
            if (waves := self._ranks.waves) is not None:
                waves.begin_forward()
                stack.callback(waves.finish)
            yield

    def after_forward(self) -> None:
        self._ranks.after_forward(self._batch)

    def last_backward(self, complete: Callable[[Iterable[Tensor]], None]) -> AbstractContextManager[Any]:
        self.after_forward()
        return self._ranks.last_backward(complete) if self._sends else nullcontext()
