"""Turn the beginning of a text file into tokens. Raises SystemExit if the text or the tokenizer cannot be read."""

import codecs
import io
import json
from pathlib import Path

import tokenizers
from checkpoint import read_json

# The mark of UTF-32 begins with that of UTF-16.
BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32", codecs.BOM_UTF32_BE: "utf-32", codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}  # fmt: skip


class Tokenizer:
    """The tokenizer in ``folder``, without the truncation, padding and dropout that it may have kept from training."""

    def __init__(self, folder):
        described = read_json(path := Path(folder, "tokenizer.json")) | {"truncation": None, "padding": None}
        described.get("model", {}).pop("dropout", None)
        try:
            loaded = tokenizers.Tokenizer.from_str(json.dumps(described))
            self._tokenizer = loaded.compile() if hasattr(loaded, "compile") else loaded  # from version 1.0 on
        except Exception as error:  # noqa: BLE001 - versions before 1.0 raise nothing more specific
            raise SystemExit(f"{path} cannot be read: {error}") from None
        self._settings = read_json(path) if (path := Path(folder, "tokenizer_config.json")).exists() else {}
        added = [token["content"] for token in self._settings.get("added_tokens_decoder", {}).values()]
        added += read_json(path) if (path := Path(folder, "added_tokens.json")).exists() else []
        self._unknown = [token for token in added if self._tokenizer.token_to_id(token) is None]

    def encode(self, text):
        """Return the ids of ``text``, with the first and last tokens that the model expects."""
        for token in filter(text.__contains__, self._unknown):
            raise SystemExit(f"tokenizer.json lacks {token!a} of tokenizer_config.json or added_tokens.json")
        ids, plain = (self._tokenizer.encode(text, add_special_tokens=adds).ids for adds in (True, False))
        start = next(i for i in range(len(ids) + 1) if ids[i : i + len(plain)] == plain)
        return self._marks("bos", ids[:start]) + plain + self._marks("eos", ids[start + len(plain) :]) if plain else []

    def word(self, token_id):
        """Return the text of one token."""
        return self._tokenizer.decode([token_id], skip_special_tokens=False)

    def _marks(self, kind, added):
        """Return what tokenizer.json has ``added`` at one end, unless tokenizer_config.json says otherwise."""
        if (wanted := self._settings.get(f"add_{kind}_token")) in (None, bool(added)):
            return added
        if not wanted:
            return []
        token = self._settings.get(f"{kind}_token", "")
        if (token_id := self._tokenizer.token_to_id(token["content"] if isinstance(token, dict) else token)) is None:
            raise SystemExit(f"tokenizer_config.json has add_{kind}_token, but no {kind}_token of tokenizer.json")
        return [token_id]


def read_tokens(path, tokenizer, count, encoding=None):
    """Return the first ``count`` ids of a file. Reads ever longer beginnings, until more text changes none of them."""
    try:
        with open(path, "rb") as raw:
            marked = (name for mark, name in BYTE_ORDER_MARKS.items() if raw.peek(4).startswith(mark))
            file, text, ids = io.TextIOWrapper(raw, encoding := encoding or next(marked, "utf-8")), "", []
            while more := file.read(max(len(text), 4 * min(count, 1 << 20), 1024)):
                if "\0" in more:
                    raise ValueError("it has null characters")
                before, ids = ids, tokenizer.encode((text := text + more).removeprefix("\ufeff"))
                if len(before) > count and before[:count] == ids[:count]:
                    break
    except OSError as error:
        raise SystemExit(f"{path}: {error.strerror}") from None
    except (ValueError, LookupError) as error:
        raise SystemExit(f"{path} is no text in {encoding}: {error}. Name its --encoding, such as latin-1.") from None
    return ids[:count]
