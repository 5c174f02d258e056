"""The CUDA device without a GPU: a stand-in that launches nothing late, but checks that everything is ordered.

Each stream has a vector clock, which events carry to other streams. Every operation that torch dispatches is a launch
on its thread's current stream: what it reads must be ordered after the last write, what it writes after the last write
and all reads, and memory that is freed may only be taken again, on the stream that it came from, once everything that
touched it is ordered before. The numbers are computed at once on the CPU, so results are those of the CPU device.

What the host knows to be done it knows thread by thread: a thread that has waited for the device tells others by the
lock that waves and caller share. Tensors of float64 lie on the host. Each stream reserves memory for itself, as with
torch's native allocator; under ``cudaMallocAsync`` all have one pool.
"""

import collections
import contextlib
import sys
import threading
import types
import weakref

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves

import wavelet.devices.cuda
from wavelet.budget.heap import GpuHeapRecord
from wavelet.devices.cuda import Cuda

WAITS_FOR_DEVICE = {"aten::_local_scalar_dense", "aten::equal", "aten::is_nonzero", "aten::nonzero"}


WRITES_WITHOUT_SAYING = {"aten::native_batch_norm": (3, 4), "aten::cudnn_batch_norm": (3, 4)}
IGNORES_WHILE_TRAINING = {"aten::native_batch_norm_backward": (7, (3, 4))}
"""The position of the flag for training, and those of the running statistics."""


class Stream:
    def __init__(self, machine, device=None):
        self.machine = machine
        self.clock = collections.Counter()
        self.name = f"stream {len(machine.streams)}"
        machine.streams.append(self)

    def wait_event(self, event):
        with self.machine.lock:
            self.clock |= event.clock

    def wait_stream(self, other):
        with self.machine.lock:
            self.clock |= other.clock

    def synchronize(self):
        self.machine.waited_for(self.clock)


class Event:
    """``finished``: whether ``query`` says so."""

    def __init__(self, machine, *, finished=False):
        self.machine, self.finished = machine, finished
        self.clock = collections.Counter()

    def record(self, stream):
        with self.machine.lock:
            self.clock = stream.clock.copy()

    def synchronize(self):
        self.machine.waited_for(self.clock)

    def elapsed_time(self, later):
        """A launch takes a millisecond."""
        return float(sum(later.clock.values()) - sum(self.clock.values()))

    def query(self):
        if self.finished:
            self.synchronize()
        return self.finished


class HostLock:
    """A re-entrant lock that carries what a thread has waited for to the thread that takes it next."""

    def __init__(self, machine):
        self._machine, self._lock, self._known = machine, threading.RLock(), collections.Counter()
        self._is_owned, self.locked = self._lock._is_owned, self._lock.locked

    def acquire(self, *args):
        taken = self._lock.acquire(*args)
        if taken:
            self._learn()
        return taken

    def release(self):
        self._tell()
        self._lock.release()

    def _release_save(self):
        self._tell()
        return self._lock._release_save()

    def _acquire_restore(self, state):
        self._lock._acquire_restore(state)
        self._learn()

    def _tell(self):
        if self._machine.done is not self._known:
            self._known = self._machine.here.done = self._known | self._machine.done

    def _learn(self):
        if self._machine.done is not self._known:
            self._machine.here.done = self._machine.done | self._known

    def __enter__(self):
        self.acquire()

    def __exit__(self, *_):
        self.release()


class Memory:
    """Bytes of one pool of the allocator."""

    def __init__(self):
        self.allocated = self.peak = self.reserved = 0

    def change(self, count):
        self.allocated += count
        self.peak, self.reserved = max(self.peak, self.allocated), max(self.reserved, self.allocated)


class Block:
    """Memory: the stream it was taken on, its bytes, the last write, and the reads since."""

    def __init__(self, stream, pools, count):
        self.stream, self.pools, self.count = stream, pools, count
        self.write = None
        self.reads = {}
        self.recorded = set()  # streams that the allocator waits for before it gives the memory away again

    def accesses(self):
        return [*([self.write] if self.write else []), *self.reads.items()]


_NOTHING = collections.Counter()


class Machine:
    def __init__(self, backend="native"):
        self.lock = threading.RLock()
        self.backend = backend
        self.streams = []
        self.blocks = {}
        self.freed = collections.defaultdict(list)
        self.memory = collections.defaultdict(Memory)  # of each stream, and of all together
        self.faults = []
        self.num_launches = collections.Counter()
        self.names = collections.Counter()  # of what was launched
        self.default = Stream(self)
        self.here = threading.local()
        self.events_finish = False
        # What devices/cuda.py takes from torch.cuda.
        self.cuda = types.SimpleNamespace(
            Stream=lambda device=None: Stream(self),
            Event=lambda **options: Event(self, finished=self.events_finish),
            stream=self.on,
            current_stream=lambda device=None: self.current,
            set_device=lambda device: None,
            get_allocator_backend=lambda: self.backend,
            get_rng_state=lambda device: None,
            set_rng_state=lambda state, device: None,
            synchronize=lambda device=None: [stream.synchronize() for stream in self.streams],
            memory_allocated=lambda device=None: self.memory["all"].allocated,
            max_memory_allocated=lambda device=None: self.memory["all"].peak,
            reset_peak_memory_stats=self._reset_peak,
            get_device_capability=lambda device=None: (9, 0),
            empty_cache=lambda: None,
        )

    def _reset_peak(self, device=None):
        self.memory["all"].peak = self.memory["all"].allocated

    @property
    def reserved(self):
        """The most bytes that the allocator had to have."""
        streams = ["all"] if self.backend == "cudaMallocAsync" else self.streams
        return sum(self.memory[stream].reserved for stream in streams)

    @property
    def done(self):
        """What this thread knows the device to have done."""
        return getattr(self.here, "done", _NOTHING)

    def waited_for(self, clock):
        with self.lock:
            self.here.done = self.done | clock

    @property
    def current(self):
        return getattr(self.here, "stream", self.default)

    @contextlib.contextmanager
    def on(self, stream):
        """Inside, this thread launches on ``stream``; its launches are seen."""
        before, watched = self.current, getattr(self.here, "watched", False)
        self.here.stream, self.here.watched = stream, True
        try:
            with contextlib.nullcontext() if watched else Watch(self):
                yield
        finally:
            self.here.stream, self.here.watched = before, watched

    def launch(self, name, reads, writes, taken, kernels=1):
        with self.lock:
            stream = self.current
            stream.clock[stream] += 1
            self.num_launches[stream] += 1
            now = stream.clock | self.done
            me = (stream, stream.clock[stream])
            self.names[name] += kernels
            for storage in reads:
                if block := self.blocks.get(storage._cdata):
                    self._check(now, [block.write] if block.write else [], f"{name} on {stream.name} reads what")
                    block.reads[stream] = me[1]
            for storage in writes:
                if block := self.blocks.get(storage._cdata):
                    self._check(now, block.accesses(), f"{name} on {stream.name} writes what")
                    block.write, block.reads = me, {}
            if taken:
                for accesses in self.freed.pop(stream, []):
                    self._check(now, accesses, f"{name} on {stream.name} takes memory that")
            for storage in taken:
                pools = [self.memory[stream], self.memory["all"]]
                block = self.blocks[storage._cdata] = Block(stream, pools, len(storage))
                for memory in block.pools:
                    memory.change(block.count)
                block.write = me
                weakref.finalize(storage, self._free, storage._cdata, block).atexit = False
            if name in WAITS_FOR_DEVICE:
                stream.synchronize()

    def _free(self, key, block):
        with self.lock:
            if self.blocks.get(key) is block:
                del self.blocks[key]
            for memory in block.pools:
                memory.change(-block.count)
            self.freed[block.stream].append([a for a in block.accesses() if a[0] not in block.recorded])

    def record(self, tensor, stream):
        if tensor.is_cpu:
            raise NotImplementedError("Could not run 'aten::record_stream' with arguments from the 'CPU' backend.")
        with self.lock:
            if block := self.blocks.get(tensor.untyped_storage()._cdata):
                block.recorded.add(stream)

    def _check(self, now, accesses, what):
        for stream, tick in accesses:
            if now[stream] < tick:
                self.faults.append(f"{what} {stream.name} still touches (wave code: {caller()})")


def caller():
    frame = sys._getframe(3)
    while frame is not None and "src/wavelet" not in frame.f_code.co_filename:
        frame = frame.f_back
    return "?" if frame is None else f"{frame.f_code.co_filename.rsplit('/', 1)[1]}:{frame.f_lineno}"


def on_device(leaf):
    return isinstance(leaf, torch.Tensor) and leaf.layout == torch.strided and leaf.dtype != torch.float64


class Watch(TorchDispatchMode):
    """Turns every operation into a launch."""

    def __init__(self, machine):
        super().__init__()
        self.machine = machine

    def __torch_dispatch__(self, func, kinds, args=(), kwargs=None):
        kwargs = kwargs or {}
        schema = func._schema
        hidden = WRITES_WITHOUT_SAYING.get(schema.name, ())
        flag, ignored = IGNORES_WHILE_TRAINING.get(schema.name, (0, ()))
        reads, writes = [], []
        named = {argument.name: argument for argument in schema.arguments}
        given = [*zip(schema.arguments, args, strict=False), *((named[name], value) for name, value in kwargs.items())]
        for index, (argument, value) in enumerate(given):
            if index in ignored and args[flag]:
                continue
            written = index in hidden or (argument.alias_info is not None and argument.alias_info.is_write)
            for leaf in tree_leaves(value):
                if on_device(leaf):
                    (writes if written else reads).append(leaf.untyped_storage())
        view = schema.returns and all(r.alias_info is not None and not r.alias_info.is_write for r in schema.returns)
        result = func(*args, **kwargs)
        if view:
            return result
        seen = {storage._cdata for storage in [*reads, *writes]}
        taken = {}
        for leaf in tree_leaves(result):
            if on_device(leaf):
                storage = leaf.untyped_storage()
                if storage._cdata not in seen and storage._cdata not in self.machine.blocks:
                    taken[storage._cdata] = storage
        types = {leaf.dtype for leaf in tree_leaves(args) if isinstance(leaf, torch.Tensor)}
        kernels = len(writes) if "_foreach_" in schema.name and len(types) > 1 else 1  # fused for one type alone
        self.machine.launch(schema.name, reads, writes, list(taken.values()), kernels)
        return result


def install(patch):
    """Let engines run on a machine that this makes, as long as ``patch``, a MonkeyPatch, holds."""
    made = Machine()
    patch.setattr("wavelet.optimizers.optimizer_copy.FUSED_ON_CPU", ())

    def record_stream(tensor, stream):
        made.record(tensor, stream)

    class Torch:
        """torch, with the machine for a GPU."""

        cuda = made.cuda

        def __getattr__(self, name):
            return getattr(torch, name)

        def empty(self, *args, pin_memory=False, **kwargs):
            with _disable_current_modes() if pin_memory else contextlib.nullcontext():  # the host's memory
                return torch.empty(*args, **kwargs)

    patch.setattr(wavelet.devices.cuda, "torch", Torch())

    class Threading:
        """threading, with locks that carry what is known."""

        RLock = staticmethod(lambda: HostLock(made))

        def __getattr__(self, name):
            return getattr(threading, name)

    patch.setattr("wavelet._utils.waiting.threading", Threading())
    patch.setattr("wavelet.engine.asynchronous.setup.make_device", Cuda)
    patch.setattr("wavelet.engine.synchronous.core.make_own_device", lambda device: Cuda(device, 1, "auto"))
    patch.setattr("wavelet.budget.heap.torch", Torch())
    for module in ("recorders", "blocks"):
        patch.setattr(f"wavelet.budget.{module}.record_heap", GpuHeapRecord)
    patch.setattr(torch.Tensor, "is_cpu", property(lambda tensor: tensor.dtype == torch.float64))
    patch.setattr(torch.Tensor, "record_stream", record_stream, raising=False)
    torch.set_num_threads(1)
    return made
