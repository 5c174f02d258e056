"""The codes of a batch's refusals, which a schedule shows only as sentences."""

from wavelet.engine.runner.choosing.listing import Listing


def watch_codes(monkeypatch):
    """Return a dict that holds, after each batch, the code of the refusal of each optimization that was off."""
    codes, list_refusals = {}, Listing._refusals

    def noting(listing, *args):
        refusals = list_refusals(listing, *args)
        codes.clear()
        codes.update((feature, refusal.code) for feature, refusal in refusals.items() if refusal is not None)
        return refusals

    monkeypatch.setattr(Listing, "_refusals", noting)
    return codes
