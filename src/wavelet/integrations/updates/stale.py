"""An asynchronous rule on one model. A thread exchanges and applies each gradient while the script goes on.

The rule owns two sets of weights with their optimizer state, and the script's model has a copy of one of them. From a
training forward until the step, that is the set of the batch's wave. After the step the model's weights are withheld:
the next training forward gets the other wave's at once, whereas any other use waits for the newest.
"""

from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack

import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version
from torch.optim import Optimizer

from wavelet._utils._torch.lookups import updating_on_lookup
from wavelet._utils._torch.optimizers import without_own_hooks
from wavelet._utils.fork import quiet_before_fork
from wavelet._utils.text.warnings import ExchangeWarning, users_frame, warn
from wavelet.devices import make_own_device
from wavelet.devices.gradients import Gradients, copy_all, give_gradients, take_gradients
from wavelet.exact_waves.arrival import Arrival
from wavelet.exact_waves.steps import with_groups
from wavelet.exchange import Count, Share
from wavelet.integrations.updates.exchanging import ExchangedSteps, ScriptTraining
from wavelet.model.module_contents import are_identical
from wavelet.optimizers.hyper_parameters import HyperParameters, changed_entries, read_hyper_parameters
from wavelet.tape.entry.scopes import leave_alone, on_this_thread
from wavelet.tape.recording.held import have_same_bits
from wavelet.waves.rules import IMPLEMENTATIONS
from wavelet.waves.update_rules import AUTO_RESYNC, UpdateSettings

NUM_WAVES = 2


class StaleSteps(ExchangedSteps):
    """Takes each gradient from the script's optimizer, whose own step then does nothing.

    Args:
        update: The name of the rule.
    """

    def __init__(self, training: ScriptTraining, update: str) -> None:
        optimizer, weights = training.optimizer, training.weights
        self._trained = [index for index, weight in enumerate(weights) if weight.requires_grad]
        sets = [list(map(_own_copy, weights)) for _ in range(NUM_WAVES)]
        settings = UpdateSettings(resync=AUTO_RESYNC if update == "neighbour" else None)
        device = make_own_device(weights[0].device)
        self._rule = IMPLEMENTATIONS[update](sets, weights, without_own_hooks(optimizer), settings, None, device)
        self._rule.exchange = training.exchange
        self._rule.fuse_steps_if_large()
        self._thread = ThreadPoolExecutor(1, "wavelet update")
        self._updates: deque[Future[None]] = deque()
        self._failure: BaseException | None = None
        self._shown = 0  # the wave whose weights the model has
        self._wanted: int | None = None  # the wave that it gets next, or None for the newest
        self._withheld: Arrival | None = None
        self._lookups = ExitStack()
        self._reader = ""  # the line that has waited for the newest weights since the last step
        self._scripts_gradients: Gradients = []
        self._hyper_parameters: HyperParameters = read_hyper_parameters(optimizer)
        self._shown_state = _state_objects(optimizer)
        self._had_new_state = False  # whether the script had replaced that when its last step began
        self._state_hook = optimizer.register_state_dict_pre_hook(self._publish_state)
        quiet_before_fork(self)
        super().__init__(training, self._rule.weights, len(self._rule.optimizers))

    def suits(self, weights: Sequence[nn.Parameter]) -> bool:
        trained = {index for index, weight in enumerate(weights) if weight.requires_grad}
        return super().suits(weights) and trained <= set(self._trained)

    @property
    def has_older_weights(self) -> bool:
        return self._has_begun and self._withheld is None

    def interrupt_batch(self) -> None:
        self._show_newest()

    def after_step(self) -> None:
        optimizer, weights = self.training.optimizer, self._scripts_trained()
        give_gradients(self.training.weights, self._scripts_gradients)
        self._scripts_gradients = []
        # The rule's optimizers count the steps, also where the script's does so in its groups.
        now = read_hyper_parameters(optimizer)
        for group, changed, before in zip(optimizer.param_groups, now, self._hyper_parameters, strict=True):
            group.update(changed_entries(changed, before))
        if not self._had_new_state:  # some optimizers make a state for weights without gradients too
            self._shown_state = _state_objects(optimizer)
        increment_version(weights)  # as a step does, so that a stale graph raises
        memories = [weight.data for weight in weights]
        self._wanted, self._reader = None, ""
        self._withheld = Arrival(lambda: self._show(memories), 0, self._note_release, is_borrowed=False)
        self._withheld.withhold(weights)
        self._lookups.enter_context(updating_on_lookup(self._end_withholding))

    def finish(self) -> None:
        self.release()
        self._raise_failure()
        super().finish()

    def release(self) -> None:
        self._show_newest()
        self._state_hook.remove()
        self._thread.shutdown()

    def wait_until_idle(self) -> None:
        """Let all updates end before a fork, whose child would wait for a thread that it does not have."""
        self._wait(0)

    def newest_wave(self) -> int:
        return self._rule.newest

    def _prepare_weights(self) -> None:
        if not self._number:
            return
        self._wait(NUM_WAVES - 1)
        self._raise_failure()
        counts, optimizer = self.training.counts, self.training.optimizer
        if self._number == 1:  # so that the script's optimizer has a state that can be read, or cleared
            self._publish_state(optimizer)
        if self._withheld is not None and not self._has_new_state(optimizer):
            counts.overlapped += 1
            self._wanted = self._wave
            self._end_withholding()
            return
        self._end_withholding()
        counts.waited[self._reader] += 1
        if self._has_its_form():  # otherwise the rule begins anew at the step, from the newest weights
            self._adopt_new_weights()
            self._adopt_new_state(optimizer)
            self._show_at_once(self._wave)

    def _begin_update(self, trained: list[bool]) -> Count:
        hyper_parameters = read_hyper_parameters(self.training.optimizer, self._hyper_parameters)
        self._wait(NUM_WAVES - 1 if self._exchange.overlaps else 0)
        return self._rule.begins(self._wave, self._number, 1, hyper_parameters, trained)

    def _exchange_gradients(self) -> None:
        wave, weights = self._wave, self.training.weights
        self._adopt_changes()
        self._had_new_state = self._has_new_state(self.training.optimizer)
        self._hyper_parameters = read_hyper_parameters(self.training.optimizer, self._hyper_parameters)
        self._scripts_gradients = take_gradients(weights)
        for index in self._trained:
            own, gradient = self.weights[wave][index], self._scripts_gradients[index]
            own.requires_grad_(weights[index].requires_grad)
            own.grad = None if gradient is None else gradient.detach().clone()  # the script may go on using its own
        with self._exchange.backward(wave):
            pass
        self._updates.append(self._thread.submit(self._update, wave, self._hyper_parameters))

    def _settle(self) -> None:
        self._rule.newest = self._exchange.settle()
        if self._has_its_form():
            self._show_at_once(None)

    def _update(self, wave: int, hyper_parameters: HyperParameters) -> None:
        if self._failure is None:
            try:
                with on_this_thread(leave_alone):  # these steps are not the script's
                    self._rule.turn(wave, hyper_parameters, Share(), updates=True)
            except BaseException as error:
                self._failure = error

    def _wait(self, num_left: int) -> None:
        """Wait until at most so many updates are under way."""
        while len(self._updates) > num_left:
            self._updates[0].result()
            self._updates.popleft()

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _has_its_form(self) -> bool:
        """Whether no weight has got another shape, dtype or device."""
        return super().suits(self.training.weights)

    def _scripts_trained(self) -> list[nn.Parameter]:
        return [self.training.weights[index] for index in self._trained]

    def _show(self, memories: Sequence[Tensor]) -> None:
        """Copy the wanted weights into the memory of the model's."""
        if self._wanted is None:
            frame, _ = users_frame()
            self._reader = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            self._publish_state(self.training.owner())
        self._shown = self._rule.newest if self._wanted is None else self._wanted
        copy_all(memories, [self.weights[self._shown][index].detach() for index in self._trained])

    def _show_newest(self) -> None:
        """Give the model the newest weights, and keep what the script has written to its own."""
        if self._withheld is not None:
            self._end_withholding()
        elif self._has_its_form():
            if self._has_begun:
                self._adopt_changes()
            else:
                self._adopt_new_weights()
            self._show_at_once(None)
        self._has_begun = False

    def _show_at_once(self, wanted: int | None) -> None:
        self._wanted = wanted
        self._show([weight.data for weight in self._scripts_trained()])

    def _end_withholding(self) -> None:
        if self._withheld is not None:
            self._withheld.finish()

    def _note_release(self, _arrival: Arrival) -> None:
        self._withheld = None
        self._lookups.close()
        if self._failure is not None:
            warn(
                "the weights and their optimizer state are those of the last whole update, and can still be saved. "
                f"A later one has failed: {self._failure}",
                ExchangeWarning,
            )

    def _publish_state(self, optimizer: Optimizer | None) -> None:
        """Let the script's optimizer show the newest state."""
        self._wait(0)
        if optimizer is None or self._has_new_state(optimizer):
            return
        shown = optimizer
        if len(optimizer.param_groups) != len(self._hyper_parameters):  # the rule begins anew only at the next step
            shown = with_groups(optimizer, list(map(dict, self._hyper_parameters)))
        self._rule.optimizer_of(self._rule.newest).publish(shown, read_hyper_parameters(shown))
        self._shown_state = _state_objects(optimizer)

    def _has_new_state(self, optimizer: Optimizer) -> bool:
        """Whether the script has loaded, cleared or replaced its optimizer's state."""
        return not are_identical(_state_objects(optimizer), self._shown_state)

    def _adopt_new_state(self, optimizer: Optimizer) -> None:
        if self._has_new_state(optimizer) and len(optimizer.param_groups) == len(self._hyper_parameters):
            self._rule.join_waves()
            self._rule.adopt_optimizer(without_own_hooks(optimizer))
            self._shown_state = _state_objects(optimizer)
            warn_of_fresh_start(self.training.counts.method)

    def _written(self) -> list[int]:
        """Return the weights that the script has changed since the model got them. It may have used ``.data``."""
        weights, shown = self.training.weights, self.weights[self._shown]
        return [index for index in self._trained if not have_same_bits(weights[index], shown[index])]

    @torch.no_grad()
    def _adopt_new_weights(self) -> None:
        """Give all waves what the script has written between two batches.

        The waves come closer by as much as an element has changed. So a load, a bound or a mask holds for both, and yet
        a rounding error on one rank, as from merging adapters and taking them out again, stays that small.
        """
        for index in self._written():
            new, old = self.training.weights[index], self.weights[self._shown][index].clone()
            distance = (new - old).abs()
            for own in self.weights:
                gap = own[index] - old
                own[index].copy_(torch.where(gap.abs() > distance, new + gap - gap.sgn() * distance, new))
            self._exchange.rewritten(index)

    @torch.no_grad()
    def _adopt_changes(self) -> None:
        """Add to all waves what the script has changed during a batch, as by its own weight decay."""
        for index in self._written():
            self._wait(0)
            weight = self.training.weights[index]
            change = weight - self.weights[self._shown][index]
            for wave, own in enumerate(self.weights):
                if wave == self._shown:
                    own[index].copy_(weight)
                else:
                    own[index].add_(change)
            self._exchange.rewritten(index)


def warn_of_fresh_start(method: str) -> None:
    """Say that a resumed run is not the uninterrupted one."""
    warn(
        f"{method} starts afresh from the loaded weights and optimizer state, since the script's checkpoint cannot "
        "hold its own state.",
        ExchangeWarning,
    )


def _state_objects(optimizer: Optimizer) -> list[object]:
    """Return the containers of an optimizer's state. A lookup may have added an empty one."""
    return [optimizer.state, *(entry for entry in optimizer.state.values() if isinstance(entry, dict) and entry)]


def _own_copy(weight: nn.Parameter) -> nn.Parameter:
    """Return a wave's copy of a weight. That of a frozen one is empty, since nothing reads it."""
    own = nn.Parameter(weight.detach().clone() if weight.requires_grad else weight.new_empty(0), weight.requires_grad)
    vars(own).update(vars(weight))  # an optimizer may read its own marks
    return own
