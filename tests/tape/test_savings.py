"""The summary of a model counts all its products, and gives each lost gain its cause and some advice."""

import inspect

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.flop_counter import FlopCounterMode

import wavelet
from wavelet.tape import causes

from .models import IDS, MASK, Encoder, assert_same, bert, gradients, of_all, of_real, run


class Calling(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.layer, self.function = nn.Linear(6, 6), function

    def forward(self, x):
        return self.function(self.layer(x))


def packed_gru(x):
    return nn.GRU(6, 5)(nn.utils.rnn.pack_padded_sequence(x, [5, 3, 2, 2], batch_first=True))[0].data


PRODUCTS = {
    "conv1d": ("convolutions", lambda x: F.conv1d(x, torch.ones(10, 1, 3), groups=5)),
    "conv2d": ("convolutions", lambda x: F.conv2d(x[None], weight=torch.ones(2, 4, 3, 3), stride=2)),
    "transposed": ("convolutions", lambda x: F.conv_transpose1d(x, torch.ones(5, 2, 3))),
    "rnn": ("recurrent layers", lambda x: nn.RNN(6, 7, 2, bidirectional=True)(x)[0]),
    "packed": ("recurrent layers", packed_gru),
    "cell": ("recurrent layers", lambda x: nn.LSTMCell(6, 3)(x[0])[0]),
    "matmul": ("other products", lambda x: x @ x.mT),
    "baddbmm": ("other products", lambda x: torch.baddbmm(torch.ones(5), x, x.mT)),
    "einsum": ("other products", lambda x: torch.einsum("...qd, ...kd -> ...qk", x, x)),
    "attention": ("attention", lambda x: F.scaled_dot_product_attention(x, x[:, :3], x[:, :3, :2])),
}


@pytest.mark.parametrize("name", PRODUCTS)
def test_all_products_are_counted_as_by_torch(name):
    kind, function = PRODUCTS[name]
    model, x = Calling(function), torch.randn(4, 5, 6)
    with FlopCounterMode(display=False) as counter:
        model(x)
    wavelet.optimize(model)(x)
    savings = wavelet.savings(model)
    assert list(savings.other_multiplications) == [kind]
    assert savings.plain_multiplications + savings.other_multiplications[kind] == counter.get_total_flops() // 2
    assert f"counting {kind} (" in str(savings)


def test_an_operand_that_is_no_tensor_is_not_counted():
    class Doubling:
        @classmethod
        def __torch_function__(cls, func, types, args=(), kwargs=None):
            return 2 * args[0]

    model = wavelet.optimize(Calling(lambda x: F.conv1d(x, Doubling()) - 2 * x))
    assert not model(torch.ones(4, 5, 6)).any()
    assert not wavelet.savings(model).other_multiplications


def test_a_recurrent_layer_keeps_the_share_of_all_products_high():
    class Tagger(nn.Module):
        def __init__(self):
            super().__init__()
            self.table, self.body, self.head = nn.Embedding(99, 32), nn.LSTM(32, 32), nn.Linear(32, 3)

        def forward(self, ids, attention_mask):
            return self.head(self.body(self.table(ids))[0])

    model = wavelet.optimize(Tagger())
    of_real(model(IDS, MASK))
    assert wavelet.savings(model).computed < 0.7
    assert "All products: 100%, counting recurrent layers (99%) in full" in str(wavelet.savings(model))


def test_a_replay_in_the_users_line_gets_advice():
    model = wavelet.optimize(Encoder())
    run(model).median()
    assert str(wavelet.savings(model)).endswith(f"\n    {causes.AGAINST_REPLAYS}")


def test_a_replay_in_a_library_names_the_line_that_has_called_it():
    model, first = wavelet.optimize(bert("BertForQuestionAnswering")), torch.zeros(len(IDS), dtype=torch.long)
    line = inspect.currentframe().f_lineno + 1
    model(IDS, MASK, start_positions=first, end_positions=first)
    wanted = [f"    It was called from {__file__}:{line}.", f"    {causes.AGAINST_LIBRARYS_REPLAYS}"]
    assert str(wavelet.savings(model)).splitlines()[-2:] == wanted


class Marked(nn.Parameter):
    def group(self):
        return "no decay"


class Watching(nn.Parameter):
    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))


def with_weights_of(kind):
    model = Encoder()
    for layer in model.modules():
        if isinstance(layer, nn.Linear):
            layer.weight = kind(layer.weight.detach())
    return model


def of_real_tokens(model):
    return gradients(model, of_real(run(model)))


def test_weights_of_a_subclass_that_only_marks_them_skip_as_others_do():
    wanted = assert_same(of_real_tokens, Encoder, replays=False).computed
    assert assert_same(of_real_tokens, lambda: with_weights_of(Marked), replays=False).computed == wanted


def test_a_replay_has_the_earlier_values_of_such_weights():
    def program(model):
        outputs = run(model)
        for weight in model.parameters():
            weight.data.mul_(2)
        return of_all(outputs).detach()

    assert_same(program, lambda: with_weights_of(Marked), replays=True)


def test_a_subclass_that_watches_operators_is_named_as_the_cause():
    model = wavelet.optimize(with_weights_of(Watching))
    of_real(run(model))
    savings = wavelet.savings(model)
    assert list(savings.unskipped) == [causes.SUBCLASSED]
    assert f"{causes.SUBCLASSED}\n    Nothing can be gained here." in str(savings)


def test_the_dropout_inside_the_fast_attention_is_named_too():
    """The copy that `wavelet train --trace` records gets the kernels by these names."""
    model = wavelet.optimize(Calling(lambda x: F.scaled_dot_product_attention(x, x, x, dropout_p=0.1)))
    model(torch.randn(2, 2, 128, 6))
    assert set(wavelet.savings(model).kernels) == {"fast attention", "fast dropout"}
