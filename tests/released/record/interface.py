"""Finds the public paths of a release in rustdoc's JSON, following re-exports across crates."""

import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# The version of rustdoc's JSON that the pinned toolchain writes.
FORMAT_VERSION = 57


@dataclass(frozen=True)
class Item:
    """An item of one crate. Ids are only valid within that crate's JSON."""

    crate: str
    id: int


class Interface:
    """The public items of the released crates."""

    def __init__(self, folder: Path, released: list[str]) -> None:
        self.crates: dict[str, Json] = {}
        self.definitions: dict[tuple[str, ...], Item] = {}
        for file in sorted(folder.glob("magnetar*.json")):
            crate = json.loads(file.read_text())
            if crate["format_version"] != FORMAT_VERSION:
                raise SystemExit(f"{file} has format {crate['format_version']}; only {FORMAT_VERSION} is supported")
            self.crates[file.stem] = crate
            for key, summary in crate["paths"].items():
                if summary["crate_id"] == 0:
                    self.definitions[(summary["kind"], *summary["path"])] = Item(file.stem, int(key))
        # An item of another project is identified by the path of its definition.
        self.paths: dict[Item | str, list[str]] = defaultdict(list)
        for name in filter(self.crates.__contains__, released):
            for target, path in self.walk(Item(name, self.crates[name]["root"]), name):
                self.paths[target].append(path)
        for paths in self.paths.values():
            paths.sort(key=lambda path: (released.index(path.split("::")[0]), path.count("::"), path))

    def json(self, item: Item) -> Json:
        index: dict[str, Json] = self.crates[item.crate]["index"]
        return index[str(item.id)]

    def resolve(self, crate: str, target: int) -> Item | str:
        """Returns the workspace's item with this id, or the definition path of another project's item."""
        summary = self.crates[crate]["paths"].get(str(target))
        if summary is None or summary["crate_id"] == 0:
            return Item(crate, target)
        return self.definitions.get((summary["kind"], *summary["path"]), "::".join(summary["path"]))

    def walk(self, module: Item, path: str) -> Iterator[tuple[Item | str, str]]:
        for child in self.json(module)["inner"]["module"]["items"]:
            member = self.json(Item(module.crate, child))
            use = member["inner"].get("use")
            target = self.resolve(module.crate, use["id"]) if use else Item(module.crate, child)
            if use and use["is_glob"]:
                if isinstance(target, str):
                    raise SystemExit(f"{path} re-exports all of {target}, which cannot be listed")
                yield from self.walk(target, path)
            elif use or member["visibility"] == "public":
                below = f"{path}::{use['name'] if use else member['name']}"
                if isinstance(target, Item) and "module" in self.json(target)["inner"]:
                    yield from self.walk(target, below)
                else:
                    yield target, below
