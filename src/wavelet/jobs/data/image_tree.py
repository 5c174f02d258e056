"""Lists the files of a folder or a pattern of images, and arranges them by their folders."""

import glob
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from pathlib import Path

from wavelet.jobs.data.image_files import HEIC_SUFFIXES, KNOWN_FORMATS, is_image
from wavelet.jobs.data.own_outputs import holds_predictions, is_own_output
from wavelet.jobs.data.sources import files_at, is_beside_data, is_pattern, is_table
from wavelet.jobs.data.values import warn_of_data

SUBMISSION = re.compile(r"sample[ _-]?submission", re.IGNORECASE)
"""The name of a contest's form for predictions, which lists the test images with made-up labels."""


@dataclass(frozen=True)
class ImageTree:
    """A folder, with the files at any depth below it that a source selects, sorted by name.

    The files that Wavelet has written are kept apart in ``own_outputs``, unless the source names one directly.
    """

    path: Path
    files: list[Path]
    own_outputs: Sequence[Path] = ()

    @classmethod
    def of(cls, source: Path) -> ImageTree:
        """List a folder, a pattern or a single file."""
        if source.is_dir():
            return cls._without_outputs(source, files_at(source, _may_hold_data))
        if not is_pattern(source):
            return cls(source.parent, [source])
        root = Path(*takewhile(lambda part: not glob.has_magic(part), source.parts))
        matches = map(Path, glob.glob(str(source), recursive=True))  # noqa: PTH207  # it may be absolute
        visible = (path for path in matches if "__MACOSX" not in path.parts and _may_hold_data(path))
        return cls._without_outputs(root, sorted({file for path in visible for file in files_at(path, _may_hold_data)}))

    @classmethod
    def _without_outputs(cls, path: Path, files: Sequence[Path]) -> ImageTree:
        outputs = set(filter(is_own_output, files))
        return cls(path, [file for file in files if file not in outputs], sorted(outputs))

    @classmethod
    def merged(cls, trees: Sequence[ImageTree]) -> list[ImageTree]:
        """Join different selections from one folder, such as its ``**/*.jpg`` and ``**/*.png``."""
        selections = defaultdict(list)
        for tree in trees:
            selections[tree.path].append(tree.files)
        if all(files == group[0] for group in selections.values() for files in group):
            return list(trees)
        return [cls(path, sorted({file for files in group for file in files})) for path, group in selections.items()]

    @cached_property
    def images(self) -> list[Path]:
        """The images at any depth."""
        return list(filter(is_image, self.files))

    @cached_property
    def tables(self) -> list[Path]:
        """The tables at any depth that could have labels."""
        return [file for file in self.files if is_table(file) and not SUBMISSION.search(file.name)]

    @cached_property
    def folders(self) -> dict[str, ImageTree]:
        """The folders directly inside this one that have images, by name."""
        depth, groups = len(self.path.parts), defaultdict(list)
        for file in self.files:
            if len(file.parts) > depth + 1:
                groups[file.parts[depth]].append(file)
        trees = {name: ImageTree(self.path / name, files) for name, files in groups.items()}
        return {name: tree for name, tree in trees.items() if tree.images}

    def has_own_images(self) -> bool:
        """Whether any image lies directly in this folder."""
        return len(self.images) > sum(len(folder.images) for folder in self.folders.values())

    def is_mostly_images(self) -> bool:
        """Whether more than half of the files are images."""
        return len(self.images) > len(self.files) / 2

    def unwrapped(self) -> ImageTree:
        """Descend through folders that only wrap the dataset, as unpacked archives often have them."""
        inner = list(self.folders.values())
        is_wrapper = len(inner) == 1 and inner[0].folders and not self.has_own_images()
        return inner[0].unwrapped() if is_wrapper else self

    def warn_of_predictions(self) -> None:
        """Warn of the predictions that are left out, since the user may have corrected them."""
        for file in filter(holds_predictions, self.own_outputs):
            warn_of_data(f"Left out {file}, which holds the predictions of wavelet predict.")

    def warn_of_images(self) -> None:
        """Warn of the images in a source from which only texts were read."""
        self.warn_of_others(set(self.files).difference(self.images), "texts")

    def warn_of_others(self, used: Collection[Path], kind: str) -> None:
        """Warn of the files that are not `used`. `kind` describes the used ones in the message."""
        if others := [file for file in self.files if file not in used]:
            count, first = f"{len(others):,} of {len(self.files):,} files", others[0].relative_to(self.path)
            hint = f" {KNOWN_FORMATS}." if any(file.suffix.lower() in HEIC_SUFFIXES for file in others) else ""
            warn_of_data(f"{self.path}: left out {count}, which are not {kind}, first {first}.{hint}")


def _may_hold_data(path: Path) -> bool:
    """Folders and images are exempt from `is_beside_data`: a class may be named license, and a photo _DSC0001.JPG."""
    is_hidden = path.name.startswith((".", "__MACOSX"))
    return not is_hidden and (is_image(path) or not is_beside_data(path) or path.is_dir())
