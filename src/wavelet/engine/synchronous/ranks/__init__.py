"""The other ranks: sending them the gradient, correcting it, and deciding together under FSDP2."""
