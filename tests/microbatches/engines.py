"""An engine that is asked for microbatches, and its comparison with the plain loop over several batches."""

import wavelet
from tests.support.texts import assert_plain


def splitting(model, loss, **options):
    return wavelet.Wavelet(model, None, loss, **{"microbatches": "auto", **options})


def run_all(model, loss, batches, path, **options):
    """Compare every batch with the plain loop, and return the last schedule."""
    with splitting(model, loss, **options) as engine:
        for batch in batches:
            assert_plain(engine, model, loss, batch, path=path)
    return engine.schedule
