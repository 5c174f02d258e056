"""When a rank ends, training ends on the others too, and they can still save whole updates."""

import copy
import io
import os
import signal
import threading
import warnings
from contextlib import suppress
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import wavelet
from tests.exchange import ranks
from wavelet.exact_waves import ddp_hook, leaving
from wavelet.exchange.transport import halves
from wavelet.exchange.transport.transfer import Peering, Transfer

from .loops import Usual
from .scenarios import is_withheld
from .test_scripts import started_loop

pytestmark = pytest.mark.distributed


def survive(function, size, folder, *arguments):
    """All ranks but the last must reach the end of ``function``. Return the exit code of the last."""
    with ranks.started(leave_a_mark, size, folder, function, arguments) as (_, processes):
        printed = [process.communicate()[0].decode() for process in processes]
    assert all((folder / str(rank)).exists() for rank in range(size - 1)), "\n".join(printed)
    return processes[-1].returncode


def leave_a_mark(rank, size, folder, function, arguments):
    function(rank, size, *arguments)
    (folder / str(rank)).touch()
    os._exit(0)


def saved(loop):
    """Return each weight with its state, as an emergency save writes them."""
    torch.save((loop.model.module.cpu(), loop.optimizer.state_dict()["state"]), file := io.BytesIO())
    model, states = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    return {name: (weight.data, states[index]) for index, (name, weight) in enumerate(model.named_parameters())}


def saved_by_ddp(rank, num_steps):
    plain, saves = Usual(rank), {}
    for step in range(num_steps):
        plain.step(step)
        saves[step + 1] = saved(plain)
    return saves


def assert_close(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-5)


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def die_in_the_all_gather(rank, size, num_sent, has_stepped):
    """Nearly each weight has a bucket of its own, and the last rank sends only the first few."""
    ddp_hook.LEAST_BYTES, ddp_hook.NUM_BUCKETS_IN_HALVES = 0, 10**6
    wanted, loop = saved_by_ddp(rank, 4), started_loop(rank)
    gather, sent = halves.HalvedSum.gather, []

    def gather_some(halved):
        if len(sent) == num_sent:
            for transfer in sent:
                transfer.wait()
            dist.barrier(), kill()
        sent.append(gather(halved))
        return sent[-1]

    if rank == size - 1:
        halves.HalvedSum.gather = gather_some
    loop.backward(3)
    if has_stepped:
        loop.clip(3), loop.update(3)
    with suppress(RuntimeError):
        dist.barrier()
    if not has_stepped:
        with pytest.raises(wavelet.ExchangeError):
            loop.weights[-1].grad.clone()
        with pytest.raises(wavelet.ExchangeError):
            loop.update(3)
        assert_close(saved(loop), wanted[3])
        return
    with pytest.warns(wavelet.ExchangeWarning, match="one step behind") as caught:
        found = saved(loop)
    (message,) = (str(each.message) for each in caught if each.category is wavelet.ExchangeWarning)
    behind = {name for name in found if name in message}
    assert behind == set(found) - {"0.weight", "1.weight"}  # the third bucket has only half of a layer
    assert_close(found, {name: wanted[3 if name in behind else 4][name] for name in found})
    with pytest.raises(RuntimeError):
        loop.step(4)


@pytest.mark.parametrize(("size", "has_stepped"), [(2, True), (3, True), (2, False)])
def test_after_a_kill_each_layer_has_its_last_whole_update(size, has_stepped, tmp_path):
    survive(die_in_the_all_gather, size, tmp_path, 3, has_stepped)


def die_between_steps(rank, size, number):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    wanted, loop = saved_by_ddp(rank, 4), started_loop(rank)
    if rank == size - 1:
        loop.clip = lambda _: os.kill(os.getpid(), number)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with pytest.raises(RuntimeError):
            for step in range(3, 6):
                loop.step(step)
        found = saved(loop)
    said = "".join(str(each.message) for each in caught if each.category is wavelet.ExchangeWarning)
    assert not said or number == signal.SIGKILL
    assert_close(found, {name: wanted[3 if name in said else 4][name] for name in found})


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_a_rank_that_ends_ends_the_others(size, number, tmp_path):
    survive(die_between_steps, size, tmp_path, number)


class SentOnlyInTheWait(Transfer):
    """A link so slow that a rank which does not wait has sent nothing."""

    def __init__(self, *arguments):
        self._arguments = arguments

    def wait(self):
        if self._arguments:
            super().__init__(*self._arguments)
            self._arguments = None
        super().wait()


def leave(rank, size, number):
    wanted, loop = saved_by_ddp(rank, 4), started_loop(rank)
    with mock.patch.object(halves, "Transfer", SentOnlyInTheWait if rank else Transfer):
        loop.step(3)
    assert is_withheld(loop.weights[1])
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    if rank and number is None:
        os._exit(7)
    if rank:
        os.kill(os.getpid(), number)
        dist.barrier()  # in which no Python handler would run
    warnings.simplefilter("error", wavelet.ExchangeWarning)
    assert_close(saved(loop), wanted[4])


@pytest.mark.parametrize("number", [None, signal.SIGTERM, signal.SIGHUP])
def test_a_rank_that_leaves_sends_its_shards_first(number, tmp_path):
    assert survive(leave, 2, tmp_path, number) == (7 if number is None else -number)


def keep_the_scripts_handler(rank, size):
    exit_, loop, seen = os._exit, started_loop(rank), []
    signal.signal(signal.SIGTERM, lambda *_: seen.append(copy.deepcopy(loop.weights)))
    for step in (3, 4):
        loop.step(step)
        signal.raise_signal(signal.SIGTERM)
    assert len(seen) == 2
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    loop.step(5)
    if not (child := os.fork()):
        signal.raise_signal(signal.SIGTERM)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGTERM
    assert os._exit is exit_


def test_a_handler_of_the_script_and_a_forked_child_get_their_signals():
    ranks.run(keep_the_scripts_handler, 2)


def hang_in_the_delivery(rank, size):
    leaving._PATIENCE = 0
    with leaving.delivering_before_exit(threading.Event().wait):
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait()


def test_a_delivery_that_hangs_does_not_keep_a_rank_alive(tmp_path):
    assert survive(hang_in_the_delivery, 1, tmp_path) == -signal.SIGTERM


def die_within_a_message(rank, size):
    """Gloo's own wait would last for the timeout, whose error has another text."""
    group = dist.new_group(timeout=timedelta(minutes=5))
    sent, received = torch.ones(2**25), torch.zeros(2**25)
    peering = Peering(group, lambda error: wavelet.ExchangeError(str(error)))
    transfer = Transfer(peering, 0, {1 - rank: sent}, {1 - rank: received})
    while rank:
        if received[0]:
            kill()
    try:
        transfer.wait()
    except wavelet.ExchangeError as error:
        assert "Timed out" not in str(error)
    else:
        assert received.all()


def test_a_death_within_a_message_is_noticed_before_the_timeout(tmp_path):
    survive(die_within_a_message, 2, tmp_path)
