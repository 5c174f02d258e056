"""A pytest plugin that turns Wavelet on in another project's tests, and keeps them from contacting any service.

It imports nothing from `tests`, since TRL and sentence-transformers have a package of that name too.
"""

import gc
import importlib
import random
import re
import socket
import sys
import tomllib
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import numpy
import pytest
import torch

import wavelet
from wavelet.tape.forward import ForwardPass
from wavelet.testing import as_large_model

LOOKUPS = ("socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr", "socket.getnameinfo")
CONNECTIONS = ("socket.connect", "socket.sendto")
NEEDS_THE_HUB = re.compile("OfflineModeIsEnabled|LocalEntryNotFoundError")
"""What the Hugging Face libraries raise in offline mode for a model or a dataset that is not on this machine."""
REMOVED_FROM_TRL = {
    "trl.import_utils": {"is_harbor_available", "is_joblib_available"},
    "trl.trainer.sft_trainer": {"_chunked_cross_entropy_loss", "_patch_chunked_ce_lm_head", "dft_loss"},
}


def skip_before_network(event, arguments):
    """An audit hook. It allows Unix sockets, through which the workers of a DataLoader pass their tensors."""
    connects = event in CONNECTIONS and arguments[0].family in (socket.AF_INET, socket.AF_INET6)
    if connects or event in LOOKUPS:
        pytest.skip("It needs a network connection.")


def skip_before_ranks(suite, stack):
    """The audit hook sees neither the sockets of a process group nor other processes."""

    def skip(*_, **__):
        pytest.skip("It needs a process group.")

    targets = ["torch.distributed.init_process_group"]
    if suite == "lightning":
        launchers = ("_MultiProcessingLauncher", "_SubprocessScriptLauncher")
        targets += [f"lightning.pytorch.strategies.launchers.{launcher}.launch" for launcher in launchers]
    for target in targets:
        stack.enter_context(mock.patch(target, skip))


def with_defaults_for_a_cpu():
    """TRL's tests are written for a GPU. Train in float32, and for three updates unless a test gives a length."""
    from transformers import TrainingArguments

    def complete(arguments, plain_complete=TrainingArguments.__post_init__):
        arguments.use_cpu, arguments.bf16 = True, False
        if arguments.max_steps < 0 and arguments.num_train_epochs == TrainingArguments.num_train_epochs:
            arguments.max_steps = 3
        plain_complete(arguments)

    return mock.patch.object(TrainingArguments, "__post_init__", complete)


def supply_removed_names(stack):
    """Let the tests of TRL 1.9 be imported beside a later TRL. Those of its trainers need none of these functions."""
    for path, names in REMOVED_FROM_TRL.items():
        module = importlib.import_module(path)
        for name in names - vars(module).keys():
            stack.enter_context(mock.patch.object(module, name, lambda: False, create=True))


def describe(error):
    """Return the type and the message of an error and of those that led to it."""
    chain = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__ or error.__context__
    return "\n".join(f"{type(link).__name__}: {link}" for link in chain)


class Outcomes:
    """Excuses the failures that are listed, and counts the tests in which the engine has run."""

    def __init__(self, differences):
        self._differences = differences
        self._counts = Counter()
        self._paths = set()  # that the forwards of the current test have taken

    def counting(self):
        """Return a context in which each optimized forward is noted."""

        def note(forward, *args, plain_init=ForwardPass.__init__):
            plain_init(forward, *args)
            self._paths.add("ran")

        return mock.patch.object(ForwardPass, "__init__", note)

    def reason_for(self, test, error):
        """Return why a test is expected to fail with this error, or None."""
        names = {test, test.partition("[")[0]}
        for difference in self._differences:
            if names.intersection(difference["tests"]) and re.search(difference["error"], error):
                return difference["reason"]
        return None

    def pytest_collection_finish(self):
        gc.freeze()  # Many tests collect the garbage, and would go through all imported modules every time.

    def pytest_runtest_logstart(self):
        random.seed(0)
        numpy.random.seed(0)
        torch.manual_seed(0)

    def pytest_runtest_logfinish(self):
        self._counts.update(self._paths)
        self._paths.clear()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        if not report.failed or call.excinfo is None:
            return report
        error = describe(call.excinfo.value)
        if NEEDS_THE_HUB.search(error):
            report.outcome = "skipped"
            report.longrepr = (str(item.path), 0, "It needs a model or a dataset from the Hub.")
        elif reason := self.reason_for(re.sub("^tests/(tests_pytorch/)?", "", item.nodeid), error):
            report.outcome = "skipped"
            report.wasxfail = reason
        return report

    def pytest_sessionfinish(self, session):
        """If turning Wavelet on had no effect, every test would pass."""
        if session.config.option.wavelet != "off" and not self._counts["ran"]:
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.write_line(f"Wavelet optimized a model in {self._counts['ran']} tests.")


def pytest_addoption(parser):
    parser.addoption("--suite", help="Whose tests these are.")
    parser.addoption("--expected", type=Path, default=Path(__file__).with_name("expected.toml"))
    parser.addoption(
        "--wavelet",
        choices=["large", "on", "off"],
        default="large",
        help="With 'large', the tiny models of the tests are optimized as large ones are.",
    )


def pytest_configure(config):
    suite, mode = config.option.suite, config.option.wavelet
    stack = ExitStack()
    config.add_cleanup(stack.close)
    sys.addaudithook(skip_before_network)
    importlib.import_module(suite.replace("-", "_"))  # before pytest puts a folder with its source on the path
    skip_before_ranks(suite, stack)

    if suite == "trl":
        stack.enter_context(with_defaults_for_a_cpu())
        supply_removed_names(stack)

    outcomes = Outcomes(tomllib.loads(config.option.expected.read_text(encoding="utf-8")).get(suite, []))
    config.pluginmanager.register(outcomes)
    stack.enter_context(outcomes.counting())
    if mode != "off":
        stack.enter_context(wavelet.patch())
    if mode == "large":
        stack.enter_context(as_large_model())
