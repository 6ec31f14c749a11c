"""Text extraction from .docx, .html, .pdf and .parquet. Runs in `swarm.inputs.data.parser_process`.

No entity, link, macro or script is followed or executed. Readers yield text incrementally, so callers
can stop early. The libraries come from extras and are imported on first use.
"""

from __future__ import annotations

import re
import struct
import zipfile
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, Final
from xml.parsers import expat

from murmura.swarm.inputs.data.encodings import declared, encodings_of
from murmura.swarm.inputs.data.errors import ENCODING_HINT, ParserUnavailableError, UnreadableError
from murmura.swarm.inputs.data.tables import no_column
from murmura.swarm.runtime.extras import needs_extra

_BLOCK: Final = 1 << 16
_HTML_MAX: Final = 32 << 20
"""Maximum bytes per page, since it is held in memory as a tree."""
_ARCHIVE_LIST_MAX: Final = 1 << 20
"""Maximum bytes of an archive's file list (tens of thousands of entries), which is loaded at once."""
WORD_FOR_NOTHING: Final = 64 << 20
"""Bytes of text-free XML allowed in a Word document. A 1 MB archive can expand to 1 GB of it."""
_WORD_PER_TEXT: Final = 1000
"""Bytes of XML allowed per character. Formatting every letter separately takes a few hundred."""
_TOKEN_MAX: Final = 1 << 20
"""Maximum bytes between XML delimiters. An endless attribute would otherwise be buffered whole."""
_ROWS_AT_ONCE: Final = 64


def read_html(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """Yield a page's visible text, without scripts, styles or markup, and one block per line."""
    with needs_extra("documents", "", ParserUnavailableError):
        from selectolax.lexbor import LexborHTMLParser
    raw = file.read(_HTML_MAX + 1)
    if len(raw) > _HTML_MAX:
        raise UnreadableError(f"has more than {_HTML_MAX >> 20} MiB in one page")
    tree = LexborHTMLParser(_page(raw, encoding))
    body = tree.body
    if body is None:
        return
    body.strip_tags(list(_HTML_UNSEEN))
    for node in body.css("pre, textarea"):
        # Whitespace is significant only here.
        node.replace_with(_BREAK + node.text().translate(_PROTECTED) + _BREAK)
    for node in body.css(_HTML_BLOCKS):
        node.insert_before(_BREAK)
        node.insert_after(_BREAK)
    for node in body.css("td, th"):
        node.insert_after(_TAB)
    yield _laid_out(body.text())


_HTML_UNSEEN: Final = ("script", "style", "template", "noscript", "svg", "math", "iframe", "object")
_HTML_BLOCKS: Final = (
    "address, article, aside, blockquote, br, dd, div, dl, dt, fieldset, figcaption, figure, footer, form,"
    " h1, h2, h3, h4, h5, h6, header, hr, li, main, nav, ol, option, p, section, table, tr, ul"
)
_BREAK, _LINE, _BLANK, _TAB = "\x1c", "\x1d", "\x1e", "\x1f"
"""Control characters, invalid in HTML, that mark real breaks: between blocks, in `pre`, between cells."""
_PROTECTED: Final = str.maketrans({"\n": _LINE, " ": _BLANK, "\t": _TAB, "\r": None})


def _page(raw: bytes, encoding: str) -> str:
    """Decode a page by its BOM, else as UTF-8, else by its declared charset, else by the run's."""
    found = re.search(
        rb"""<meta[^>]{0,200}charset\s*=\s*["']?\s*([\w.:-]{1,40})""", raw[:4096], re.IGNORECASE
    )
    says = declared(found[1].decode("ascii", "ignore")) if found else ""
    for codec in encodings_of(raw[:_BLOCK], says or encoding):
        try:
            text = raw.decode(codec)
        except UnicodeDecodeError:
            continue
        return text.translate(dict.fromkeys((0, *range(0x1C, 0x20)), " "))
    raise UnreadableError(f"is not UTF-8 or the encoding it declares: {ENCODING_HINT}")


def _laid_out(text: str) -> str:
    """Collapse runs of whitespace to a space, and runs of block breaks to a newline."""
    text = re.sub(r"[ \t\n\r\f]+", " ", text)
    text = re.sub(f"(?: |{_TAB})*{_BREAK}[ {_BREAK}{_TAB}]*", "\n", text)
    return text.replace(_LINE, "\n").replace(_BLANK, " ").replace(_TAB, "\t").strip("\n ") + "\n"


def read_docx(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """Yield a Word document's text with all tracked changes accepted, one paragraph per line."""
    _check_archive(file)
    with zipfile.ZipFile(file) as archive:
        names = [
            name for name in archive.namelist() if re.fullmatch(r"word/document\d*\.xml", name)
        ]
        if not names:
            raise UnreadableError("is not a Word document, despite its extension")
        reader = _WordReader()
        with archive.open(min(names)) as body:
            while block := body.read(_BLOCK):
                yield reader.feed(block)
            yield reader.feed(b"", last=True)


class _WordReader:
    """Extracts text from WordprocessingML (ECMA-376, part 1, 17.3) with a streaming parser."""

    _SPOKEN: Final = {"tab": "\t", "br": "\n", "cr": "\n", "noBreakHyphen": "-"}
    _SKIPPED: Final = frozenset(("moveFrom", "Fallback"))
    """The source of moved text, and the fallback copy of a drawing's text for old programs."""

    def __init__(self) -> None:
        self._parser = expat.ParserCreate(namespace_separator=" ")
        self._parser.buffer_text = True
        self._parser.StartElementHandler = self._start
        self._parser.EndElementHandler = self._end
        self._parser.CharacterDataHandler = self._characters
        self._parser.StartDoctypeDeclHandler = self._doctype
        self._pieces: list[str] = []
        self._fed = 0
        self._used = 0
        self._skipping = 0
        self._in_text = False

    def feed(self, block: bytes, *, last: bool = False) -> str:
        """Return the text completed by this block. Raises UnreadableError."""
        self._fed += len(block)
        if self._fed > WORD_FOR_NOTHING + _WORD_PER_TEXT * self._used:
            raise UnreadableError(f"has hardly any text in its first {self._fed >> 20} MiB")
        try:
            self._parser.Parse(block, last)
        except expat.ExpatError as error:
            raise UnreadableError(f"is damaged: {error}") from error
        if self._fed - max(self._parser.CurrentByteIndex, 0) > _TOKEN_MAX:
            raise UnreadableError("is not a Word document: its XML has no end")
        text = "".join(self._pieces)
        self._pieces.clear()
        self._used += len(text)
        return text

    def _start(self, name: str, attributes: dict[str, str]) -> None:
        name = name.rpartition(" ")[2]
        if self._skipping or name in self._SKIPPED:
            self._skipping += 1
            return
        self._in_text = name == "t"
        self._pieces.append(self._SPOKEN.get(name, ""))

    def _end(self, name: str) -> None:
        if self._skipping:
            self._skipping -= 1
            return
        self._in_text = False
        if name.rpartition(" ")[2] == "p":
            self._pieces.append("\n")

    def _characters(self, text: str) -> None:
        if self._in_text and not self._skipping:
            self._pieces.append(text)

    def _doctype(self, *_: Any) -> None:
        # Word never writes one. It would allow entities, which can expand endlessly or read files.
        raise UnreadableError("is not a Word document: it declares entities")


def _check_archive(file: BinaryIO) -> None:
    """Check the size of an archive's file list before it is read."""
    size = file.seek(0, 2)
    file.seek(max(0, size - (1 << 16) - 22))
    end = file.read((1 << 16) + 22)
    at = end.rfind(b"PK\5\6")
    if at < 0 or len(end) < at + 22:
        raise UnreadableError("is damaged or truncated")
    if struct.unpack_from("<L", end, at + 12)[0] > _ARCHIVE_LIST_MAX:
        raise UnreadableError("is not a Word document: it has too many parts")
    file.seek(0)


def read_pdf(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """Yield the text of each page."""
    with needs_extra("documents", "", ParserUnavailableError):
        import pypdf
        from pypdf.errors import PyPdfError
    try:
        reader = pypdf.PdfReader(file)
        if reader.is_encrypted and not reader.decrypt(""):
            raise UnreadableError("is password-protected: save it without a password")
        blank = True
        for page in reader.pages:
            text = page.extract_text().replace("\0", "").strip()
            blank = blank and not text
            if text:
                yield text + "\n"
    except PyPdfError as error:
        raise UnreadableError(f"is damaged: {error}") from error
    if blank:
        raise UnreadableError("has only scanned pages and no text: run OCR on it first")


def read_parquet(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """Yield the text of every row, each followed by a zero byte."""
    with needs_extra("parquet", "", ParserUnavailableError):
        import pyarrow as pa
        from pyarrow import parquet
    try:
        table = parquet.ParquetFile(file)
        wanted = column.strip().casefold()
        names = [str(name) for name in table.schema_arrow.names]
        found = next((name for name in names if name.strip().casefold() == wanted), None)
        if found is None:
            raise no_column(column, names)
        for batch in table.iter_batches(_ROWS_AT_ONCE, columns=[found], use_threads=False):
            for text in batch.column(0).to_pylist():
                if text is not None and not isinstance(text, str):
                    raise UnreadableError(f"has no text in its column {found!r}")
                if text and (text := text.replace("\0", "").strip()):
                    yield text + "\0"
    except pa.ArrowException as error:
        raise arrow_problem(error) from error


def arrow_problem(error: Exception) -> Exception:
    """Return what to raise for an ArrowException. Not all of them mean that the file is damaged."""
    if isinstance(error, MemoryError):
        return MemoryError()
    reason = ascii(str(error)[:200])
    if isinstance(error, NotImplementedError):
        return ParserUnavailableError(f"is not supported by the installed pyarrow: {reason}")
    return UnreadableError(f"is damaged: {reason}")


READERS: Final[dict[str, Callable[[BinaryIO, str, str], Iterator[str]]]] = {
    "docx": read_docx,
    "html": read_html,
    "parquet": read_parquet,
    "pdf": read_pdf,
}
"""By format: (seekable file, the run's encoding, the run's column) -> pieces of text."""
