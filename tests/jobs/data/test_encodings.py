"""Bytes become text by UTF-8, a byte order mark or ``--encoding``, and by no guess."""

import gzip

import pytest
import webencodings

from tests.jobs.data_files import texts_and_labels

WORDS = {
    "windows-1251": ("Посылка пришла", "хорошо"),
    "euc-kr": ("소포가 왔다", "좋다"),
    "GBK": ("包裹到了", "很好"),
    "shift_jis": ("小包①が届いた", "良い"),
    "latin1": ("£5 for CAFÉ’S thé", "très bien"),
    "utf-16le": ("A parcel", "good"),
    "utf-16be": ("Посылка пришла", "хорошо"),
}


def content_of(encoding):
    text, label = WORDS[encoding]
    return f"text,label\r\nplain,{label}\r\n{text},{label}\r\n", (["plain", text], [label, label])


@pytest.mark.parametrize("encoding", WORDS)
def test_a_file_is_refused_with_its_line_until_its_encoding_is_named(read, encoding):
    content, expected = content_of(encoding)
    encoded = webencodings.encode(content, encoding)
    with pytest.raises(ValueError, match=f"line {1 if '16' in encoding else 2} .*--encoding"):
        read(encoded, "csv")
    assert texts_and_labels(read(encoded, "csv", f"--encoding {encoding}")) == expected
    assert texts_and_labels(read(gzip.compress(encoded), "csv.gz", f"--encoding {encoding}")) == expected


@pytest.mark.parametrize("encoding", WORDS)
@pytest.mark.parametrize("actual", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_option_garbles_no_file_in_utf_8_or_with_a_mark(read, encoding, actual):
    content, expected = content_of(encoding)
    assert texts_and_labels(read(content.encode(actual), "csv", f"--encoding {encoding}")) == expected


@pytest.mark.parametrize(
    ("content", "flags", "message"),
    [
        ("a\nb\nc".encode("utf-16") + b"\x00\xdc\n\x00", "", "line 3 is not UTF-16LE"),
        ("a\nb\n".encode("utf-8-sig") + b"\xe9t\xe9", "", "line 3 is not UTF-8"),
        ("a\nb".encode("utf-32"), "", "line 1 has a NUL"),
        (b"a\r\x81\x20", "--encoding shift_jis", "line 2 is not SHIFT_JIS"),
        (b"a\n\xe9\x81", "--encoding windows-1252", "line 2 is not WINDOWS-1252"),
        (b"a\n\xe9\x98", "--encoding windows-1251", "line 2 is not WINDOWS-1251"),
        *((b"a", f"--encoding {name}", f"--encoding {name} cannot be read") for name in ("no", "hex", "iso-2022-jp")),
    ],
)
def test_refusals(read, content, flags, message):
    with pytest.raises(ValueError, match=message):
        read(content, "txt", flags)
