"""From the accumulated gradient to new weights: the loss scale, the mean over ranks, clipping and the step."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet.devices import local
from wavelet.devices.gradients import all_finite, divide_
from wavelet.devices.zeros import drop_spare_gradient, recycle_gradient
from wavelet.engine.common.options import Options
from wavelet.engine.runner.model import Model
from wavelet.engine.synchronous.update import used_rows
from wavelet.exchange import Exchange
from wavelet.optimizers import LossScale, optimizer_step
from wavelet.optimizers.table_rows import LARGE_TABLE

if TYPE_CHECKING:
    from wavelet.engine.synchronous.ranks.rank_sync import RankSync


class Updater:
    """Updates the weights from the accumulated gradient.

    Args:
        ranks: Sums ``.grad`` over the ranks through the ``exchange``. It is None if the engine sends nothing itself, as
            on a single rank or under DDP or FSDP.

    Attributes:
        scale: The loss scale, or None without an enabled GradScaler.
    """

    def __init__(
        self, model: Model, optimizer: Optimizer, options: Options, exchange: Exchange, ranks: RankSync | None
    ) -> None:
        self._model = model
        self._optimizer = optimizer
        self._options = options
        self._exchange = exchange
        self._ranks = ranks
        self.scale = LossScale.of(options.grad_scaler, 1)

    def update(self, size: float, *, fused: bool, closure: Callable[[], Any] | None = None) -> Tensor | None:
        """Update the weights from the sum in ``.grad``, and return the gradient norm if it was computed.

        ``size`` is the total weight of the summed batches. ``closure`` recomputes the gradient, for an optimizer that
        asks for it. ``fused`` says whether the optimizer's fused kernel is used where possible. It also lets the step
        visit only the used rows of eligible embedding tables.
        """
        ranks = self._ranks
        scale = self.scale
        parameters = self._model.parameters
        if ranks is None:
            if scale is not None:
                scale.unscale_([parameter.grad for parameter in parameters], 0)
            divisor = size
        else:
            divisor = ranks.finish()  # the exchange unscales what it sums
        self.divide(divisor)

        # As with a GradScaler, an overflow skips the step. Without one, the plain loop steps whatever the gradient is.
        is_finite = scale is None or all_finite([parameter.grad for parameter in parameters])
        norm = None
        if is_finite:
            sparse = self._used_rows() if fused else []
            with nullcontext() if ranks is None else ranks.agreed_settings(), ExitStack() as stack:
                for used in sparse:
                    stack.enter_context(used.in_place_of_table())
                max_norm = self.max_norm(self._options.settings.clip_grad_norm)
                norm = optimizer_step.clip(self._optimizer, max_norm)
                optimizer_step.step(self._optimizer, fused=fused, closure=closure)
            self.after_update()
            if self._options.after_update is None:  # the callback may have written to any row of the gradient
                for used in sparse:
                    recycle_gradient(used.table, used.rows)
        self._end_update(is_finite=is_finite)
        return norm

    def loss_scale(self) -> float:
        """Return the current loss scale, which the user may have changed."""
        if self.scale is None:
            return 1.0
        self.scale.adopt()
        if self._ranks is not None:
            self._ranks.unscale_by(self.scale.inverse(0))
        return self.scale.value(0)

    def max_norm(self, default: float | None) -> float | None:
        """Return the norm to which gradients are clipped: a strategy's limit if it has one, or else ``default``."""
        if self._ranks is None:
            return default
        return self._exchange.max_gradient_norm(self._optimizer.param_groups, default)

    def divide(self, divisor: float) -> None:
        """Divide all gradients. A divisor of zero means that no batch had any weight, and leaves them as they are."""
        if divisor in (0, 1):
            return
        parameters = self._model.parameters
        divide_([None if parameter.grad is None else local(parameter.grad) for parameter in parameters], divisor)

    def after_update(self) -> None:
        """Call the user's ``after_update``."""
        if self._options.after_update is not None:
            with torch.no_grad():
                self._options.after_update(self._model.module)

    def drop_spare_gradients(self) -> None:
        """Free the zeroed gradient buffers that were kept for the embedding tables' next update."""
        for parameter in self._model.parameters:
            drop_spare_gradient(parameter)

    def _end_update(self, *, is_finite: bool) -> None:
        if self.scale is not None:
            self.scale.updated(0, finite=is_finite)
            self.scale.publish()
        if self._ranks is not None:
            self._ranks.updated()

    def _used_rows(self) -> list[used_rows.UsedRowsOfTable]:
        """Return the embedding tables of which only the used rows need an update."""
        model = self._model
        if not model.has_large_table:
            return []
        if self._ranks is not None or model.communicates:  # the exchange has written all of the gradient
            return []
        if self._options.memory_limit is not None:  # a budget has measured the dense update
            return []
        weights = {weight for module in model.tree.of_kind(nn.Embedding) for weight in module.parameters(recurse=False)}
        tables = [table for table in weights if table.grad is not None and table.numel() >= LARGE_TABLE]
        return used_rows.find_used_rows(self._optimizer, tables)
