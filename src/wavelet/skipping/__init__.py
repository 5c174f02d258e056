"""Computing only the tokens that the loss needs, inside an unmodified model and with the batch whole."""
