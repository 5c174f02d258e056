"""Whether a run keeps its gain whatever the order of its batches and the seed of its weights are."""
