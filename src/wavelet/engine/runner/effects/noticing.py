"""Noticing that this thread is about to print, log, write a file, send something or start a process.

Python's audit events announce most of these. The others are methods, which are wrapped while any thread listens.
What would not happen again in another call is no effect: an import, a compilation, or a message that is given once.
"""

from __future__ import annotations

import functools
import http.client
import logging
import multiprocessing.connection
import os
import queue
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any, NamedTuple

from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import Refused
from wavelet.safety.state.user_code import is_library_file

_SENDS = "sends data over a connection"
_EVENTS = {
    **dict.fromkeys(("open", "os.truncate", "sqlite3.connect"), "writes a file"),
    **dict.fromkeys(("os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.symlink"), "changes a folder"),
    **dict.fromkeys(("socket.connect", "socket.sendmsg", "socket.sendto", "syslog.syslog"), _SENDS),
    **dict.fromkeys(("os.fork", "os.posix_spawn", "os.spawn", "os.system", "subprocess.Popen"), "starts a process"),
    **dict.fromkeys(("builtins.breakpoint", "builtins.input"), "waits for input"),
}
_ssl = sys.modules.get("ssl")  # `http.client` has imported it, unless this Python has none
_TLS_METHODS = [] if _ssl is None else [(_ssl.SSLSocket, "send"), (_ssl.SSLSocket, "write"), (_ssl.SSLObject, "write")]
"""They bypass those of a socket. Data that has been encrypted must be sent, so stopping any later would be too late."""
_METHODS = (
    *((socket.socket, name, _SENDS) for name in ("send", "sendall", "sendfile")),
    *((kind, name, _SENDS) for kind, name in _TLS_METHODS),
    *((multiprocessing.connection.Connection, name, _SENDS) for name in ("send", "send_bytes")),
    (http.client.HTTPConnection, "putrequest", _SENDS),  # stopping it any later would leave the connection busy
    (queue.Queue, "put", "puts an item into a queue"),  # as do loggers that send from a thread of their own
    # A step that limits its own time expects the handler to raise inside it, where no handler runs (see `signals`).
    *((signal, name, "sets a timer for a signal") for name in ("alarm", "setitimer") if hasattr(signal, name)),
)
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_HOUSEKEEPING = (
    *("importlib.", "warnings.", "_py_warnings.", "platform.", "ctypes.util.", "numba.", "triton."),
    *("torch._dynamo.convert_frame.", "torch._inductor.", "torch.utils.cpp_extension."),
)
"""The modules under which effects are not the loss's own: they import, warn, examine the machine or compile."""
_ACT_FOR_CALLER = frozenset({"torch", "numpy", *sys.stdlib_module_names})


class _Listener(NamedTuple):
    notice: Callable[[str], None]
    outermost: FrameType


_listeners: dict[int, _Listener] = {}  # by the thread
_wrappers = ExitStack()
_lock = threading.Lock()


@contextmanager
def noticing_effects(notice: Callable[[str], None], caller: FrameType) -> Iterator[None]:
    """Call ``notice`` with a phrase such as "prints" before each effect below ``caller``. It may raise to stop that."""
    thread = threading.get_ident()
    with _lock:
        if not _listeners:
            _add_audit_hook()
            _wrap_methods()
        outer = _listeners.get(thread)
        _listeners[thread] = outer or _Listener(notice, caller)
    try:
        yield
    finally:
        with _lock:
            if outer is None:
                del _listeners[thread]
            if not _listeners:
                _wrappers.close()


def is_in_repeatable_call() -> bool:
    """Whether this thread is inside `noticing_effects`."""
    return threading.get_ident() in _listeners


def is_noticed(receiver: Any, method: str) -> bool:
    """Whether a call of this method would be noticed just before its effect."""
    if receiver is sys.stdout or receiver is sys.stderr:
        return True
    return any(name == method and kind in type(receiver).__mro__ for kind, name, _ in _METHODS)


def is_code_of_loss(frame: FrameType | None) -> bool:
    """Whether a frame of this thread works for a loss whose effects are noticed, so that it may be stopped."""
    listener = _listeners.get(threading.get_ident())
    return listener is not None and _is_effect_of_loss(frame, listener.outermost)


@functools.cache
def _add_audit_hook() -> None:
    """Python cannot remove it again, so a process gets it only when it is first needed."""
    sys.addaudithook(_on_event)


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in _EVENTS or not _listeners:
        return
    if event == "open":
        path, _, flags = arguments
        if not flags & _WRITING or path == os.devnull:
            return
    _announce(_EVENTS[event])


def _wrap_methods() -> None:
    for kind, name, effect in _METHODS:
        _replace_method(kind, name, _announcing(getattr(kind, name), effect))
    _replace_method(logging.Logger, "handle", _announcing_records(logging.Logger.handle))
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "__dict__") and hasattr(stream, "write"):
            _wrappers.enter_context(replaced_attributes(stream, write=_announcing(stream.write, "prints")))


def _replace_method(kind: object, name: str, method: Callable[..., Any]) -> None:
    if name in vars(kind):
        _wrappers.callback(setattr, kind, name, vars(kind)[name])
    else:
        _wrappers.callback(delattr, kind, name)
    setattr(kind, name, method)


def _announcing(function: Callable[..., Any], effect: str) -> Callable[..., Any]:
    def announce_and_call(*args: Any, **kwargs: Any) -> Any:
        _announce(effect)
        return delegate(function, *args, **kwargs)

    return announce_and_call


def _announcing_records(handle: Callable[..., None]) -> Callable[..., None]:
    def announce_and_handle(logger: logging.Logger, record: logging.LogRecord) -> None:
        # Libraries warn of a setting in the first forward, which must not cost the gain of the whole run.
        is_given_once = record.levelno >= logging.WARNING or str(record.funcName).endswith("_once")
        reports_refusal = isinstance(sys.exc_info()[1], Refused)  # as torch does when we stop a collective
        if not ((is_given_once or reports_refusal) and is_library_file(record.pathname)):
            _announce("logs a message")
        _let_pass(handle, logger, record)

    return announce_and_handle


def _let_pass(function: Callable[..., None], *args: Any) -> None:
    """Call a function whose further effects are not announced."""
    delegate(function, *args)


def _announce(effect: str) -> None:
    listener = _listeners.get(threading.get_ident())
    if listener is not None and _is_effect_of_loss(sys._getframe(), listener.outermost):
        listener.notice(effect)


def _is_effect_of_loss(frame: FrameType | None, outermost: FrameType) -> bool:
    """Whether a frame's code is neither housekeeping nor Wavelet's own, such as the build of a kernel."""
    author = ""
    while frame is not None and frame is not outermost:
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        is_finalizer = code.co_name == "__del__" or module == "weakref"  # the garbage collector runs these anywhere
        if is_finalizer or code is _let_pass.__code__ or f"{module}.".startswith(_HOUSEKEEPING):
            return False
        package = module.partition(".")[0]
        acts_for_caller = package in _ACT_FOR_CALLER or module in (__name__, delegate.__module__)
        if not author and not acts_for_caller:
            author = package
        frame = frame.f_back
    return author != "wavelet"
