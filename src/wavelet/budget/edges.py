"""Instruments a model to report when its forward starts a block, and when its backward has finished one.

Autograd runs the nodes of a graph from the newest to the oldest. So when the gradient of any input of a block arrives,
everything that the forward did after that block had started has been differentiated and released.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, nullcontext
from types import MethodType
from typing import Any

from torch import Tensor, nn

from wavelet._utils._torch.interception import without_modes
from wavelet.devices import tensors_in
from wavelet.waves.progress_events import Watcher


class BlockEdges:
    """Reports to a watcher the block boundaries that a batch passes in ``model``, which runs one batch at a time.

    Only the outer forward counts, and only the outer backward: gradients that a forward itself takes, and forwards
    that a checkpoint runs again in backward, do not.

    Args:
        starts: The name of the module whose call starts each block; None for the first, which starts with the forward.
        paths: The number of calls to each module, for each profiled path through the model. A forward that exceeds all
            paths is reported. None disables that check.
        blocks: The blocks whose start is reported, besides the first; None for all.
        positions: The backward positions (numbers of finished blocks) to report; None for all. Each report makes the
            backward's thread take the GIL.
    """

    def __init__(
        self,
        model: nn.Module,
        starts: Sequence[str | None],
        paths: Sequence[Mapping[str, int]] | None = None,
        *,
        blocks: Set[int] | None = None,
        positions: Set[int] | None = None,
    ) -> None:
        self._watcher = Watcher()
        self._in_forward = False
        self.calls: dict[str, int] = {}
        """The number of calls to each watched module in the last forward."""
        self._paths = paths
        self._path: Mapping[str, int] = {}  # a profiled path that covers the forward so far
        self._num_blocks = len(starts)
        numbers = {name: block for block, name in enumerate(starts, start=1) if block > 1}
        self._forwards = WatchedForwards()
        for name, module in model.named_modules():
            block = numbers.get(name, 1)
            reports_start = block > 1 and (blocks is None or block in blocks)
            reports_end = block > 1 and (positions is None or self._position(block) in positions)
            if reports_start or reports_end:
                self._forwards.watch(
                    module, self._at_start(name, block, reports_start=reports_start, reports_end=reports_end)
                )
            elif paths is not None:
                self._forwards.watch(module, functools.partial(self._at_call, name), may_be_bypassed=True)

    @contextmanager
    def forward(self, watcher: Watcher) -> Iterator[None]:
        """Wrap the forward. Its backward may run later, but before the next forward.

        ``watcher`` receives this batch's reports. It may measure each block, or make the forward wait for memory.
        """
        self._watcher = watcher
        self.calls = {}
        self._path = self._paths[0] if self._paths else {}
        self._in_forward = True
        try:
            watcher.starts(1)
            yield
            watcher.forward_done()
        finally:
            self._in_forward = False

    def remove(self) -> None:
        """Remove the instrumentation from the model."""
        self._forwards.remove()

    def _position(self, block: int) -> int:
        """Return the position of a backward that has just finished ``block``."""
        return self._num_blocks - block + 1

    def _count(self, name: str) -> int:
        self.calls[name] = count = self.calls.get(name, 0) + 1
        if self._paths is not None and count > self._path.get(name, 0):
            fit = (path for path in self._paths if all(n <= path.get(key, 0) for key, n in self.calls.items()))
            self._path = next(fit, {})
            if not self._path:
                self._watcher.unseen(name)
        return count

    def _at_call(self, name: str, _inputs: object, _named: object) -> None:
        if self._in_forward:
            self._count(name)

    def _at_start(self, name: str, block: int, *, reports_start: bool, reports_end: bool) -> Before:
        position = self._position(block)

        def left(_gradient: Tensor) -> None:
            if not self._in_forward:
                self._watcher.left(position)

        def start(inputs: Any, named: Any) -> None:
            if not self._in_forward or self._count(name) > 1:
                return
            if reports_start:
                self._watcher.starts(block)
            if reports_end:
                for tensor in tensors_in((inputs, named)):
                    # The fast path would take this for a hook of the user's, which reads the gradient.
                    with without_modes() if type(tensor) is Tensor else nullcontext():
                        if tensor.grad_fn is not None:
                            tensor.register_hook(left)

        return start


Before = Callable[[tuple[Any, ...], dict[str, Any]], None]
After = Callable[[], None]


class WatchedForwards:
    """Wraps the ``forward`` of modules with callbacks, until `remove`.

    A forward hook would put ``Module.__call__`` on its slow path, and would miss ``module.forward(x)``.
    """

    def __init__(self) -> None:
        self._modules: list[tuple[nn.Module, Any]] = []

    def watch(
        self, module: nn.Module, before: Before, after: After | None = None, *, may_be_bypassed: bool = False
    ) -> None:
        """Call ``before(args, kwargs)`` before each forward of ``module``, and ``after()`` even if it raises.

        With ``may_be_bypassed``, the tape may still replace the whole module by a kernel, which calls neither.
        """
        as_watched = module.forward
        is_method = "forward" not in vars(module) and isinstance(as_watched, MethodType)

        @functools.wraps(as_watched)
        def watched(*inputs: Any, **named: Any) -> Any:
            before(inputs, named)
            # A kernel may have replaced the class's method since.
            forward = type(module).forward.__get__(module) if is_method else as_watched
            if after is None:
                return forward(*inputs, **named)
            try:
                return forward(*inputs, **named)
            finally:
                after()

        vars(watched)["may_be_bypassed"] = may_be_bypassed and is_method
        self._modules.append((module, vars(module).get("forward")))
        vars(module)["forward"] = watched  # a wrapper's __setattr__ may pass it on to the wrapped module

    def remove(self) -> None:
        """Restore each module's forward, in reverse order, since a module may have been wrapped twice."""
        for module, own in reversed(self._modules):
            if own is None:
                del vars(module)["forward"]
            else:
                vars(module)["forward"] = own
        self._modules.clear()
