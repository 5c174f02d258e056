"""Running programs in another process, so that a segmentation fault is an outcome like any other."""

import gc
import logging
import multiprocessing
import os
import threading
from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor

from . import runs

_IMPORTS = [__name__, *(f"wavelet.integrations.{name}" for name in ("lightning", "transformers", "accelerate"))]
"""The fork server imports these once, so the process that follows a crash starts at once."""


def _end_with_parent():
    """Lightning handles SIGTERM during a run, so this process would outlive a command that is terminated."""
    multiprocessing.parent_process().join()
    os._exit(1)


def _prepare():
    threading.Thread(target=_end_with_parent, daemon=True).start()
    logging.disable(logging.WARNING)
    logging.getLogger("wavelet").setLevel("ERROR")  # or the trainers print each schedule
    gc.freeze()  # or each collection after a failed attempt walks through all that was imported


class Worker:
    """A process that is replaced when it dies."""

    def __init__(self):
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(_IMPORTS)
        self._start()

    def compare_through(self, front_end, seed):
        try:
            return self._call(runs.compare_through, front_end, seed)
        except BrokenProcessPool:
            pass
        try:
            self._call(runs.run_plain, front_end, seed)
        except BrokenProcessPool:
            return runs.Outcome(excuse="the plain loop crashes")
        return runs.Outcome("crashes", details="the process has died, and the plain loop's survives")

    def close(self):
        self._pool.shutdown()

    def _start(self):
        self._pool = ProcessPoolExecutor(1, self._context, _prepare)

    def _call(self, function, *arguments):
        try:
            return self._pool.submit(function, *arguments).result()
        except BrokenProcessPool:
            self.close()
            self._start()
            raise
