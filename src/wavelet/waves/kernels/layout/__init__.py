"""Hides channels-last from all code that is not known to be safe with it. Start at `channels_last.py`."""
