"""What splitting and skipping both know of a batch: its samples, its padding, its tokens and what it costs."""
