"""From the gradients of batches to new weights: accumulation, clipping and the optimizer step."""
