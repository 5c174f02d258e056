"""A late operator gets the operands and the settings that it had, and a tape holds no memory for long."""

import contextlib
import gc
import sys
import threading
import weakref
from functools import partial

import numpy
import psutil
import pytest
import torch
from torch import nn
from torch.autograd import forward_ad
from torch.utils._python_dispatch import TorchDispatchMode

import wavelet
from wavelet._utils._torch.copy_on_write import address_of
from wavelet.tape.entry import mapped_weights
from wavelet.tape.recording.tape import Tape

from .models import REAL, Encoder, assert_same, gradients, of_all, of_real, run, update


def wide():
    """Its weights are large enough to be cloned lazily."""
    return Encoder(128)


def free_and_refill(weight):
    saved = weight.detach().clone()
    weight.untyped_storage().resize_(0)
    weight.untyped_storage().resize_(saved.nbytes)
    weight.data.copy_(saved + 1)


CHANGES = {
    "in place": lambda weight: weight.detach().mul_(2),
    "through data": lambda weight: weight.data.mul_(2),
    "through numpy": lambda weight: weight.detach().numpy().fill(0),
    "replaced": lambda weight: setattr(weight, "data", torch.zeros(3)),
    "transposed": lambda weight: setattr(weight, "data", weight.data.t()),
    "cast": lambda weight: setattr(weight, "data", weight.data.double()),
    "freed": lambda weight: weight.untyped_storage().resize_(0),
    "refilled": free_and_refill,
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("make", [Encoder, wide])
def test_a_late_read_gets_the_weights_of_the_forward(change, make):
    def program(model):
        outputs = run(model)
        change(model.head.weight)
        change(model.layers[0].merge.weight)
        return outputs[:, 0].clone(), outputs

    assert_same(program, make)


@pytest.mark.parametrize("share", [torch.Tensor.numpy, numpy.from_dlpack])
def test_an_earlier_foreign_view_writes_the_weight_alone_and_follows_it(share):
    def program(model):
        view = share(model.head.weight.detach())
        of_real(outputs := run(model)).backward()
        update(model)
        view *= 2
        return outputs, model.head.weight, torch.tensor(view.copy())

    assert_same(program, wide)


def test_weights_in_shared_memory_stay_there():
    def program(model):
        of_real(outputs := run(model.share_memory())).backward()
        update(model)
        return outputs, model.head.weight.is_shared()

    assert_same(program, wide)


def test_a_resized_or_sparse_operand():
    def program(model):
        scale = torch.ones(5000, 40)
        scaled = run(model).detach() @ scale.t()
        scale.resize_(6000, 40).fill_(2)
        return scaled, run(model).detach().flatten(0, 1) @ torch.eye(40).to_sparse()

    assert_same(program)


def test_a_weight_that_was_frozen_in_the_forward_gets_no_gradient():
    def program(model):
        model.head.requires_grad_(False)
        outputs = run(model)
        model.head.requires_grad_(True)
        return gradients(model, of_real(outputs) + of_all(outputs))

    assert_same(program, wide)


def test_an_operand_that_autograd_does_not_need_may_change_before_the_backward():
    def program(model):
        offset = model.head.bias * 2
        outputs = run(model) + offset
        offset += 1
        return gradients(model, of_real(outputs) + of_all(outputs) + offset.sum())

    assert_same(program)


UNSEEN_WRITES = {
    "write": lambda weight: weight.data.mul_(2),
    "assignment": lambda weight: setattr(weight, "data", 2 * weight.data),
}


@pytest.mark.parametrize("write", UNSEEN_WRITES)
@pytest.mark.parametrize("loss", [of_real, of_all])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_the_backward_of_a_late_operator_reads_an_unseen_write(is_frozen, loss, write):
    def program(model):
        model.head.requires_grad_(not is_frozen)
        outputs = run(model)
        for weight in model.head.weight, model.layers[1].norm.weight:
            UNSEEN_WRITES[write](weight)
        return gradients(model, value := loss(outputs)), value

    assert_same(program, wide)


def test_an_average_may_be_swapped_in_and_out_and_a_running_mean_updated_before_the_backward():
    def program(model):
        centre, own = torch.ones(40), model.head.weight.data.clone()
        outputs = run(model) - centre
        centre.data.mul_(0.5)
        model.head.weight.data.zero_()
        value = of_all(outputs)
        model.head.weight.data.copy_(own)
        return gradients(model, value), value

    assert_same(program, wide, replays=True)


ADDRESSES = {
    "weight": lambda weight: weight.data_ptr(),
    "data": lambda weight: weight.data.data_ptr(),
    "storage": lambda weight: weight.untyped_storage().data_ptr(),
}


@pytest.mark.parametrize("address", ADDRESSES.values(), ids=ADDRESSES)
def test_a_weight_whose_address_was_taken_stays_there_while_outputs_outlive_its_updates(address):
    model = wavelet.optimize(wide())
    known, other = model.head.weight, model.layers[0].heads.weight
    first, first_of_other = address(known), address_of(other)
    outputs = run(model)
    of_real(outputs).backward()
    update(model)
    assert address(known) == first
    assert address_of(other) != first_of_other, "the tape has not shared the other weights"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux says which memory is a mapped file")
@pytest.mark.parametrize("library", ["torch", "safetensors"])
def test_under_the_launcher_a_pretrained_weight_stays_if_its_address_was_taken(library, tmp_path):
    from safetensors.torch import load_file, save_file

    save, load = (torch.save, partial(torch.load, mmap=True)) if library == "torch" else (save_file, load_file)
    save(wide().state_dict(), tmp_path / "weights")
    with wavelet.patch():
        model = wide()
        model.load_state_dict(load(tmp_path / "weights"), assign=True)
        address = model.head.weight.data_ptr()
        run(model)
    assert model.head.weight.data_ptr() == address
    assert model.layers[0].heads.weight.untyped_storage().resizable()


def test_a_mapped_array_shows_the_training_of_its_weight(tmp_path):
    model = wide()
    numpy.save(tmp_path / "weight.npy", start := model.head.weight.detach().numpy())
    array = numpy.load(tmp_path / "weight.npy", mmap_mode="c")
    model.head.weight = nn.Parameter(torch.from_numpy(array))
    of_real(run(wavelet.optimize(model))).backward()
    update(model)
    assert (array == model.head.weight.detach().numpy()).all()
    assert (array != start).any()


def test_pretrained_weights_leave_their_file_once_unless_something_shares_them(tmp_path):
    if sys.platform != "linux":
        pytest.skip("only Linux says which memory is a mapped file")
    torch.save(wide().state_dict(), tmp_path / "weights.pt")
    model, array = wide(), numpy.ones((128, 128), numpy.float32)
    model.load_state_dict(torch.load(tmp_path / "weights.pt", mmap=True), assign=True)
    model.layers[0].merge.weight = nn.Parameter(torch.from_numpy(array))
    view = model.layers[1].merge.weight.detach()
    wavelet.optimize(model)
    assert model.head.weight.untyped_storage().resizable()
    assert address_of(model.layers[0].merge.weight) == array.ctypes.data
    assert address_of(model.layers[1].merge.weight) == address_of(view)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux says which memory is a mapped file")
@pytest.mark.parametrize("is_tied", [False, True])
def test_an_embedding_table_stays_in_its_file_unless_a_product_shares_it(is_tied, tmp_path):
    plain, model = wide(), wide()
    torch.save(plain.state_dict(), tmp_path / "weights.pt")
    model.load_state_dict(torch.load(tmp_path / "weights.pt", mmap=True), assign=True)
    if is_tied:
        plain.head.weight, model.head.weight = plain.words.weight, model.words.weight
    wavelet.optimize(model)
    assert model.words.weight.untyped_storage().resizable() == is_tied
    results = []
    for each in plain, model:
        outputs = run(each)
        with torch.no_grad():
            each.words.weight.mul_(2)
        results.append(outputs.std(1))
    torch.testing.assert_close(*results)
    assert wavelet.savings(model).replays


@pytest.mark.skipif(not mapped_weights._PAGE_MAP.exists(), reason="nothing says which pages have been written")
def test_moved_weights_release_their_pages_unless_those_were_written(tmp_path):
    torch.save(torch.ones(3, 2001, 2001), path := tmp_path / "weights.pt")
    table, clean, written = torch.load(path, mmap=True).numpy()
    written[1000, 1000] = 2
    model = nn.Sequential(nn.Embedding(1, 1), nn.Linear(1, 1), nn.Linear(1, 1))
    for layer, array in zip(model, (table, clean, written), strict=True):
        layer.weight = nn.Parameter(torch.from_numpy(array))
    wavelet.optimize(model)
    (resident,) = (mapping.rss for mapping in psutil.Process().memory_maps() if mapping.path == str(path))
    assert resident < written.nbytes + clean.nbytes / 2
    assert written[1000, 1000] == model[2].weight[1000, 1000] == 2
    assert (clean == 1).all()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux says which memory is a mapped file")
def test_weights_move_where_a_sandbox_hides_the_page_map(tmp_path, monkeypatch):
    monkeypatch.setattr(mapped_weights, "_PAGE_MAP", tmp_path / "hidden")
    plain, model = nn.Linear(200, 200), nn.Linear(200, 200)
    torch.save(plain.state_dict(), tmp_path / "weights.pt")
    model.load_state_dict(torch.load(tmp_path / "weights.pt", mmap=True), assign=True)
    wavelet.optimize(model)
    assert model.weight.untyped_storage().resizable()
    assert torch.equal(model.weight, plain.weight)


def test_a_replay_has_the_settings_of_the_forward():
    class WithoutTanh(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            return args[0].clone() if func is torch.ops.aten.tanh.default else func(*args, **(kwargs or {}))

    def program(model):
        with torch.inference_mode():
            inferred = run(model)
        divided, observed, trained = (run(model) > 0).long() / 3, run(model).detach(), run(model)
        torch.set_default_dtype(torch.float64)
        try:
            divided.sum()
        finally:
            torch.set_default_dtype(torch.float32)
        with WithoutTanh():
            spread = observed.std(1)
        with torch.no_grad(), torch.autocast("cpu"):
            trained.sum()
        return inferred, inferred.is_inference(), divided, spread, gradients(model, of_all(trained))

    assert_same(program, replays=True)


def test_a_late_read_leaves_autocasts_cache_alone():
    def program(model):
        with torch.autocast("cpu"), torch.no_grad():
            target = run(model)
        with torch.autocast("cpu"):
            loss = of_all(target.float()) * of_real(run(model).float())
        return gradients(model, loss)

    assert_same(program, tolerance=3e-2)


def test_a_forward_derivative_of_a_zero_gate_reads_the_padding():
    def program(model):
        outputs = run(model).detach().sum(-1)
        with forward_ad.dual_level():
            return forward_ad.unpack_dual(outputs * forward_ad.make_dual(REAL.float(), torch.ones(REAL.shape))).tangent

    assert_same(program, replays=True)


def test_an_interrupted_replay_goes_on_at_the_next_read(monkeypatch):
    def program(model):
        outputs, calls = run(model), []

        def interrupt_once(*args, original=torch.layer_norm):
            calls.append(None)
            if len(calls) == 2:
                raise KeyboardInterrupt
            return original(*args)

        with monkeypatch.context() as patch:
            patch.setattr(torch, "layer_norm", interrupt_once)
            with contextlib.suppress(KeyboardInterrupt):
                of_all(outputs)
        assert len(calls) == (0 if type(outputs) is torch.Tensor else 2)
        return gradients(model, of_all(outputs))

    assert_same(program, replays=True)


def test_threads_that_read_at_once_replay_once():
    def program(model):
        outputs, results, barrier = run(model), {}, threading.Barrier(3)

        def read(loss):
            barrier.wait()
            results[loss.__name__] = loss(outputs)

        threads = [threading.Thread(target=read, args=[loss]) for loss in (of_all, of_real, torch.std)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return [results[name] for name in ("of_all", "of_real", "std")]

    assert assert_same(program).replays.total() == 1


def test_a_tape_ends_with_its_tensors_and_then_costs_no_copy():
    model = wavelet.optimize(wide())
    gc.disable()
    try:
        outputs = run(model)
        tape, address = weakref.ref(outputs.tape), address_of(model.head.weight)
        loss = of_real(outputs)
        del outputs
        assert tape() is None
        loss.backward()
        update(model)
    finally:
        gc.enable()
    assert address_of(model.head.weight) == address


def num_live_tapes(tensors):
    return len(
        {
            id(tensor.tape.current())
            for tensor in tensors
            if type(tensor) is not torch.Tensor and tensor.tape.current().entries
        }
    )


def test_a_loop_that_keeps_its_last_outputs_never_replays():
    model, tapes = wavelet.optimize(wide()), weakref.WeakSet[Tape]()
    for _ in range(12):
        first = run(model)
        second = run(model)
        tapes |= {first.tape.current(), second.tape.current()}
        (of_real(first) + of_real(second)).backward()
        update(model)
    assert len(tapes) == 2
    assert not wavelet.savings(model).replays


def test_outputs_that_are_kept_over_updates_hold_at_most_one_old_copy_of_the_weights():
    def program(model):
        kept = []
        for _ in range(16):
            of_real(outputs := run(model)).backward()
            kept.append(outputs.detach())
            assert num_live_tapes(kept) <= 2
            update(model)
        return kept

    assert_same(program, wide, replays=True, tolerance=1e-3)


@pytest.mark.parametrize("joins", [False, True])
def test_an_evaluation_that_collects_its_predictions_holds_few_tapes(joins):
    @torch.no_grad()
    def program(model):
        kept = []
        for _ in range(30):
            kept.append(run(model).amax(-1))
            kept = [torch.cat(kept)] if joins else kept
            lazies = [tensor for tensor in kept if type(tensor) is not torch.Tensor and tensor.cell.value is None]
            assert len({layer.forward for tensor in lazies for layer in tensor.tape.current().layers}) <= 9
        return kept

    assert_same(program, replays=True)


def test_collected_selections_let_go_of_their_tapes_without_a_replay():
    @torch.no_grad()
    def program(model):
        kept = [run(model)[:, 0] for _ in range(30)]
        assert num_live_tapes(kept) <= 9
        return kept

    assert_same(program, replays=False)


def test_a_loop_inside_one_forward_frees_the_tapes_of_its_earlier_rounds():
    class Looping(Encoder):
        def forward(self, ids, mask):
            tapes = []
            for _ in range(4):
                outputs = super().forward(ids, mask)
                tapes.append(weakref.ref(outputs.tape.current()))
            return [tape() is not None for tape in tapes]

    assert run(wavelet.optimize(Looping())) == [False, False, False, True]
