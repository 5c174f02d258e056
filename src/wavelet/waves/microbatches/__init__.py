"""Splits a batch into microbatches whose weighted gradients add up to the whole batch's."""
