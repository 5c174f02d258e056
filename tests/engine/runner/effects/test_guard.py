"""A guarded loss has the effects and the gradients of the plain loop, and keeps its gain if it has no effect."""

import csv
import logging
import multiprocessing
import pkgutil
import queue
import signal
import socket
import ssl
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import cache
from types import ModuleType

import pytest
import torch
from torch import nn

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, next_token, texts
from wavelet.engine.runner.effects.guard import once_for_each_batch

pytestmark = pytest.mark.usefixtures("large_models")
NUM_BATCHES, LATE = 6, 4


def printing(folder, stack, capsys):
    return print, lambda: capsys.readouterr().out


def catching_everything(folder, stack, capsys):
    def effect(line):
        with suppress(BaseException):
            sys.stderr.write(f"{line}\n")

    return effect, lambda: capsys.readouterr().err


def logging_to_a_file(folder, stack, capsys):
    logger, handler = logging.Logger("script"), logging.FileHandler(folder / "log")
    logger.addHandler(handler)
    stack.callback(handler.close)
    return lambda line: logger.warning("%s", line), (folder / "log").read_text


def opening_a_file(folder, stack, capsys):
    def effect(line):
        with (folder / "log").open("a") as file:
            file.write(f"{line}\n")

    return effect, (folder / "log").read_text


def hidden_connection(folder, stack, capsys):
    ours, service = map(stack.enter_context, socket.socketpair())
    client = Log([ours])
    return lambda line: client[0].sendall(f"{line}\n".encode()), lambda: service.recv(4096).decode()


def hidden_tls_connection(folder, stack, capsys):
    def with_tls(end, is_server):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers("AECDH:@SECLEVEL=0")  # which needs no certificate
        return context.wrap_socket(end, server_side=is_server)

    def read():
        client[0].write(b".")
        return b"".join(iter(service.recv, b".")).decode()

    with ThreadPoolExecutor(2) as pool:
        ours, service = map(stack.enter_context, pool.map(with_tls, socket.socketpair(), (False, True)))
    client = Log([ours])
    return lambda line: client[0].sendall(f"{line}\n".encode()), read


def hidden_pipe(folder, stack, capsys):
    def read():
        client[0].send(None)
        return "\n".join(iter(service.recv, None))

    ours, service = map(stack.enter_context, multiprocessing.Pipe())
    client = Log([ours])
    return lambda line: client[0].send(str(line)), read


def hidden_queue(folder, stack, capsys):
    client = Log([queue.Queue()])
    return lambda line: client[0].put(str(line)), lambda: "\n".join(client[0].queue)


def open_file(folder, stack, capsys):
    file = stack.enter_context((folder / "log").open("w", buffering=1))
    return lambda line: file.write(f"{line}\n"), (folder / "log").read_text


def csv_writer(folder, stack, capsys):
    writer = csv.writer(stack.enter_context((folder / "log").open("w", buffering=1, newline="")))
    return lambda line: writer.writerow([line]), (folder / "log").read_text


def tracker(folder, stack, capsys):
    wandb, lines = ModuleType("wandb"), Log()
    wandb.log = lines.append
    return lambda line: wandb.log(str(line)), lambda: "\n".join(lines)


def saving(folder, stack, capsys):
    def effect(line):
        torch.save(line, folder / str(len(list(folder.iterdir()))))

    return effect, lambda: "\n".join(map(torch.load, sorted(folder.iterdir())))


def iterator(folder, stack, capsys):
    numbers, lines = iter(range(1000)), []
    return lambda line: lines.append(f"{line} {next(numbers)}"), lambda: "\n".join(lines)


def text_job():
    return Text(), next_token, [texts(number) for number in range(NUM_BATCHES)]


def image_job():
    layers = nn.Conv2d(3, 32, 3), nn.BatchNorm2d(32), nn.ReLU(), nn.Conv2d(32, 32, 3), nn.Conv2d(32, 32, 3)
    return nn.Sequential(*layers), lambda model, batch: model(batch).square().mean(), torch.randn(6, 4, 3, 12, 12)


def train(effect, first, options, job=text_job):
    """Return the gradients and the buffers, and the schedules. Without options, this is the plain loop."""
    torch.manual_seed(0)
    model, plain_loss, batches = job()
    number, schedules = 0, []

    def loss(model, batch):
        result = plain_loss(model, batch)
        if number >= first:
            effect(f"batch {number}")
        return result

    if options is None:
        for number in range(NUM_BATCHES):
            loss(model, batches[number]).backward()
    else:
        with wavelet.Wavelet(model, None, once_for_each_batch(loss), **options) as engine:
            for number in range(NUM_BATCHES):
                schedules.append(engine.backward(batches[number]).schedule)
    return [*(parameter.grad for parameter in model.parameters()), *model.buffers()], schedules


@pytest.fixture
def compare(tmp_path_factory, capsys):
    def run(make, *arguments):
        with ExitStack() as stack:
            effect, read = make(tmp_path_factory.mktemp("run"), stack, capsys)
            return *train(effect, *arguments), read().splitlines()

    def count_optimized(make, first, job=text_job, **options):
        wanted, _, wanted_lines = run(make, first, None, job)
        category = wavelet.BudgetWarning if "budget" in options else wavelet.ScheduleWarning
        with pytest.warns(category, match="only once for each batch"):
            found, schedules, lines = run(make, first, options, job)
        assert lines == wanted_lines
        assert len(lines) == NUM_BATCHES - first
        torch.testing.assert_close(found, wanted, rtol=1e-3, atol=1e-4)
        assert all("only once for each batch" in schedule.reason for schedule in schedules[first:])
        return sum(bool(schedule.saved or schedule.rewritten) for schedule in schedules)

    return count_optimized


@pytest.mark.parametrize("first", [0, LATE])
@pytest.mark.parametrize(
    "make", [printing, catching_everything, logging_to_a_file, opening_a_file, hidden_connection, hidden_queue]
)
def test_an_effect_is_stopped_and_the_batches_before_it_gain(compare, make, first):
    assert compare(make, first) == first


@pytest.mark.parametrize("make", [hidden_tls_connection, hidden_pipe])
def test_sending_that_bypasses_the_methods_of_a_socket_is_stopped_too(compare, make):
    assert compare(make, 0) == 0


@pytest.mark.parametrize("make", [open_file, csv_writer, tracker, saving, iterator])
def test_an_outlet_is_found_before_the_first_call(compare, make):
    assert compare(make, 0) == 0


@pytest.mark.skipif(not hasattr(signal, "alarm"), reason="the system has no timer for a signal")
def test_a_timer_that_was_imported_by_name_is_found():
    alarm, has_limit = signal.alarm, False

    def step(model, batch):
        if has_limit:
            alarm(60)
        return next_token(model, batch)

    with wavelet.Evaluator(Text(), step) as evaluator:
        evaluator(texts())
    assert "the step uses 'alarm'" in evaluator.schedule.reason


def test_an_outlet_that_only_a_hook_names_is_found(tmp_path):
    model = Text()
    with (tmp_path / "log").open("w") as file, wavelet.Evaluator(model, next_token) as evaluator:
        model.register_forward_hook(lambda *_: file.writelines(["called\n"]))
        for number in range(NUM_BATCHES):
            evaluator(texts(number))
    assert (tmp_path / "log").read_text() == "called\n" * NUM_BATCHES
    assert "the step uses the file 'file'" in evaluator.schedule.reason


@pytest.mark.parametrize(("make", "first"), [(printing, 0), (printing, LATE), (iterator, 0)])
@pytest.mark.parametrize("budget", ["1x", "2GiB"])
def test_a_budget_is_given_up(compare, make, first, budget):
    compare(make, first, budget=budget)


def test_an_effect_that_begins_in_an_audit(compare):
    assert compare(printing, 2, audit=1) == 2


@pytest.mark.parametrize("first", [0, LATE])
def test_batch_norm_counts_a_stopped_batch_once(compare, first):
    assert compare(printing, first, image_job) == first


@pytest.mark.parametrize("first", [0, 3, 4, 5])
def test_batches_that_overlap(capsys, first):
    def loss(model, batch):
        result = next_token(model, batch)
        if int(batch["number"][0]) >= first:
            print(int(batch["number"][0]))
        return result

    batches = [texts(number) | {"number": torch.full([len(texts()["ids"])], number)} for number in range(NUM_BATCHES)]
    model, plain = Text(), Text()
    plain.load_state_dict(model.state_dict())
    with wavelet.Wavelet(model, None, once_for_each_batch(loss), microbatches=1) as engine:
        with pytest.warns(wavelet.ScheduleWarning, match="the step prints"):
            steps = [*engine.backward_many(batches[:4], scale=1.0), *engine.backward_many(batches[4:], scale=1.0)]
    printed = capsys.readouterr().out
    sum(loss(plain, batch) for batch in batches).backward()
    assert printed == capsys.readouterr().out
    assert (steps[3].schedule.batches > 1) == (first > 3)
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad, rtol=1e-3, atol=1e-4)


@pytest.mark.filterwarnings("ignore:a setting")
def test_imports_reads_and_warnings_cost_nothing_and_no_wrapper_stays(tmp_path, monkeypatch):
    (tmp_path / "imported_late.py").write_text("print('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    logger = logging.Logger("library")
    record = logger.makeRecord("library", logging.WARNING, torch.__file__, 1, "a setting is ignored", (), None)
    warn_once = cache(lambda: logger.handle(record))

    def effect(_):
        pkgutil.resolve_name("imported_late")  # as a library would; the step's own first import runs plainly
        (tmp_path / "imported_late.py").read_text()
        warnings.warn("a setting is deprecated", stacklevel=1)
        warn_once()

    def methods():
        return socket.socket.send, queue.Queue.put, logging.Logger.handle, sys.stdout.write

    before = methods()
    assert all(schedule.computed < 1 for schedule in train(effect, 0, {})[1])
    assert methods() == before
