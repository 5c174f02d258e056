"""The list by which Wavelet tells its own frames from the user's follows the source tree."""

from pathlib import Path

from wavelet.model.program import ENGINE_PACKAGES

import wavelet

OTHER_PACKAGES = ("exchange", "checkpoints", "jobs", "planning", "integrations", "tools")
"""Their code runs outside a forward, or counts as the user's, as the built-in models do."""


def test_each_package_is_known_to_be_the_engines_or_not():
    packages = [path.parent.name for path in Path(wavelet.__file__).parent.glob("*/__init__.py")]
    assert sorted(packages) == sorted((*ENGINE_PACKAGES, *OTHER_PACKAGES))
