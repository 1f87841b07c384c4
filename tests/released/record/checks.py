"""Turns each public item into a line of Rust that compiles only while the item keeps its signature."""

from collections.abc import Sequence
from dataclasses import replace
from string import ascii_lowercase

from interface import Interface, Item, Json
from syntax import MARKED_PATH, Syntax, UnnameableError, angled, identifier

# These traits are unstable, cannot usefully be a bound, or follow from private fields by accident.
IGNORED_TRAITS = {"Drop", "Freeze", "RefUnwindSafe", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin", "UnwindSafe"}

# Each function that is written has this name until the file is numbered.
UNNUMBERED = "§"

Generics = tuple[list[str], list[str]]


def function(generics: Generics, inputs: str, output: str, body: str, name: str = UNNUMBERED) -> str:
    parameters, predicates = generics
    parameters = sorted(parameters, key=lambda parameter: not parameter.startswith("'"))
    returns = f" -> {output}" if output else ""
    where = f" where {', '.join(predicates)}" if predicates else ""
    return f"fn {name}{angled(parameters)}({inputs}){returns}{where} {{ {body} }}"


def own_arguments(generics: Json) -> str:
    return angled([parameter["name"] for parameter in generics["params"]])


class Checks:
    """The checks of one release. Each has a key, by which differences.txt can exclude it."""

    def __init__(self, interface: Interface, excluded: set[str], listed: set[str] | None) -> None:
        self.interface = interface
        self.listed = listed
        self.excluded = excluded
        self.lines: list[tuple[list[str], str]] = []
        self.differences: list[str] = []
        self.unnameable: list[str] = []
        self.seen_impls: set[Item] = set()
        for target, paths in sorted(interface.paths.items(), key=lambda entry: entry[1][0]):
            if listed is not None and paths[0] not in listed:
                continue
            for other in paths if isinstance(target, str) else paths[1:]:
                self.add(f"use {other}", f"use {other} as _;")
            if isinstance(target, Item):
                self.item(Syntax(interface, target.crate), interface.json(target), paths[0])

    def holds(self, key: str) -> bool:
        if key in self.excluded and key not in self.differences:
            self.differences.append(key)
        return key not in self.excluded

    def add(self, key: str, code: str) -> bool:
        if not self.holds(key):
            return False
        self.lines.append(([key], code))
        return True

    def members(self, syntax: Syntax, ids: Sequence[int | None]) -> list[Json]:
        return [self.interface.json(Item(syntax.crate, each)) for each in ids if each is not None]

    def item(self, syntax: Syntax, item: Json, path: str) -> None:
        ((kind, inner),) = item["inner"].items()
        if kind == "function":
            self.call(syntax, path, path, inner)
        elif kind in ("constant", "static"):
            self.constant(syntax, path, path, inner["type"])
        elif kind == "type_alias":
            self.alias(syntax, path, inner)
        elif kind == "trait":
            self.trait(syntax, path, inner)
            self.impls(syntax, path, inner["implementations"])
        elif kind in ("struct", "enum"):
            syntax = replace(syntax, self_type=f"«{path}»{own_arguments(inner['generics'])}")
            is_exhaustive = "non_exhaustive" not in item["attrs"]
            has_private_part = kind == "struct" and not self.fields(syntax, path, inner["kind"])[1]
            if self.listed is not None and is_exhaustive and not has_private_part:
                raise SystemExit(f"{path} could never grow; mark it #[non_exhaustive]")
            (self.struct if kind == "struct" else self.enum)(syntax, path, inner, is_exhaustive=is_exhaustive)
            self.impls(syntax, path, inner["impls"])
        else:
            self.add(f"use {path}", f"use {path} as _;")

    def alias(self, syntax: Syntax, path: str, alias: Json) -> None:
        try:
            target = syntax.type(alias["type"])
        except UnnameableError:
            self.unnameable.append(path)
            self.add(f"use {path}", f"use {path} as _;")
            return
        value = f"v: «{path}»{own_arguments(alias['generics'])}"
        self.add(f"type {path}", function(syntax.generics(alias["generics"]), value, target, "v"))

    def constant(self, syntax: Syntax, path: str, expression: str, node: Json) -> None:
        self.add(f"const {path}", function(([], []), "", "", f"let _: {syntax.type(node)} = {expression};"))

    def fields(self, syntax: Syntax, path: str, kind: Json | str) -> tuple[dict[str, str], bool]:
        """Returns the types of the public fields by name, and whether the type has no other fields."""
        if isinstance(kind, str):
            return {}, True
        named = kind.get("plain") or kind.get("struct")
        ids = named["fields"] if named else kind["tuple"]
        is_complete = not named["has_stripped_fields"] if named else None not in ids
        fields = {}
        for field in self.members(syntax, ids):
            try:
                fields[identifier(field["name"])] = syntax.type(field["inner"]["struct_field"])
            except UnnameableError:
                self.unnameable.append(f"{path}::{field['name']}")
                fields[identifier(field["name"])] = "_"
        return fields, is_complete

    def struct(self, syntax: Syntax, path: str, struct: Json, *, is_exhaustive: bool) -> None:
        fields, is_complete = self.fields(syntax, path, struct["kind"])
        generics = syntax.generics(struct["generics"])
        values = ", ".join(f"{name}: any::<{node}>()" for name, node in fields.items())
        literal = function(generics, "", syntax.self_type, f"«{path}» {{ {values} }}")
        if is_complete and is_exhaustive and self.add(f"literal {path}", literal):
            return
        kept = {name: node for name, node in fields.items() if self.holds(f"field {path}::{name}")}
        if kept:
            body = " ".join(f"let _: {node} = v.{name};" for name, node in kept.items())
            keys = [f"field {path}::{name}" for name in kept]
            self.lines.append((keys, function(generics, f"v: {syntax.self_type}", "", body)))

    def enum(self, syntax: Syntax, path: str, enum: Json, *, is_exhaustive: bool) -> None:
        arms = {}
        for variant in self.members(syntax, enum["variants"]):
            name = f"{path}::{variant['name']}"
            kind = variant["inner"]["variant"]["kind"]
            fields, is_complete = self.fields(syntax, name, kind)
            bound = list(zip(fields.items(), ascii_lowercase, strict=False))
            parts = [letter if "tuple" in kind else f"{field}: {letter}" for (field, _), letter in bound]
            if not is_complete or "non_exhaustive" in variant["attrs"]:
                parts.append("..")
            inside = ", ".join(parts)
            pattern = "" if kind == "plain" else f"({inside})" if "tuple" in kind else f" {{ {inside} }}"
            body = "".join(f" let _: {node} = *{letter};" for (_, node), letter in bound)
            arms[f"variant {name}"] = f"«{path}»::{variant['name']}{pattern} => {{{body}}}"
        generics = syntax.generics(enum["generics"])
        inputs = f"v: &{syntax.self_type}"
        whole = function(generics, inputs, "", f"match v {{ {' '.join(arms.values())} }}")
        if is_exhaustive and not enum["has_stripped_variants"] and self.add(f"match {path}", whole):
            return
        for key, arm in arms.items():
            self.add(key, function(generics, inputs, "", f"match v {{ {arm} _ => {{}} }}"))

    def call(self, syntax: Syntax, path: str, callee: str, method: Json, outer: Generics = ([], [])) -> None:
        try:
            self.typed_call(syntax, path, callee, method, outer)
        except UnnameableError:
            self.unnameable.append(path)
            # A generic function cannot be named without its arguments.
            if not any("type" in parameter["kind"] for parameter in method["generics"]["params"]):
                self.add(f"fn {path}", function(outer, "", "", f"let _ = {callee};"))

    def typed_call(self, syntax: Syntax, path: str, callee: str, method: Json, outer: Generics) -> None:
        parameters, predicates = syntax.generics(method["generics"])
        named = [
            each["name"]
            for each in method["generics"]["params"]
            if each["kind"].get("type", {}).get("is_synthetic") is False
        ]
        inputs = method["sig"]["inputs"]
        types = [syntax.type(node) for _, node in inputs]
        output = syntax.type(method["sig"]["output"]) if method["sig"]["output"] else ""
        if output and inputs and inputs[0][0] == "self" and types[0].startswith("&"):
            # A free function has no `self` that its result could borrow from, so the lifetime needs a name.
            lifetime = inputs[0][1]["borrowed_ref"]["lifetime"] or "'s"
            borrowing = replace(syntax, elided=lifetime)
            if borrowing.type(method["sig"]["output"]) != output:
                output = borrowing.type(method["sig"]["output"])
                types[0] = borrowing.type(inputs[0][1])
                parameters = ["'s", *parameters] if lifetime == "'s" else parameters
        letters = ascii_lowercase[: len(types)]
        call = f"{callee}{'::' if named else ''}{angled(named)}({', '.join(letters)})"
        if method["header"]["is_unsafe"]:
            call = f"unsafe {{ {call} }}"
        keys = [f"fn {path}"]
        if not self.holds(keys[0]):
            return
        prefix = "const " if method["header"]["is_const"] else ""
        if method["header"]["is_async"]:
            prefix = "async "
            # Whether the future of a generic function is Send depends on the caller's types.
            is_generic = outer[0] or named or any("impl " in each for each in types)
            if not is_generic and self.holds(f"send {path}"):
                keys.append(f"send {path}")
                call = f"send({call})"
            call += ".await"
        signature = ", ".join(f"{letter}: {node}" for letter, node in zip(letters, types, strict=True))
        self.lines.append(
            (keys, prefix + function((outer[0] + parameters, outer[1] + predicates), signature, output, call))
        )

    def impls(self, syntax: Syntax, path: str, ids: list[int]) -> None:
        implemented: dict[tuple[str, tuple[str, ...], tuple[str, ...]], dict[str, str]] = {}
        for item in self.members(syntax, ids):
            impl = item["inner"]["impl"]
            if impl["blanket_impl"] or impl["is_negative"] or Item(syntax.crate, item["id"]) in self.seen_impls:
                continue
            self.seen_impls.add(Item(syntax.crate, item["id"]))
            if impl["trait"] and impl["trait"]["path"].split("::")[-1] in IGNORED_TRAITS:
                continue
            try:
                inner = replace(syntax, self_type=syntax.type(impl["for"]))
                generics = inner.generics(impl["generics"])
                bound = self.trait_bound(replace(inner, elided="'static"), impl) if impl["trait"] else None
            except UnnameableError:
                continue
            if bound is None:
                self.inherent(inner, path, impl, generics)
                continue
            trait = MARKED_PATH.sub(lambda match: match[1].split("::")[-1], inner.path(impl["trait"]))
            key = f"impl {trait} for {MARKED_PATH.sub(lambda match: match[1], inner.self_type)}"
            if self.holds(key):
                implemented.setdefault((inner.self_type, tuple(generics[0]), tuple(generics[1])), {})[key] = bound
        for (owner, parameters, predicates), bounds in sorted(implemented.items()):
            output = f"impl {' + '.join(sorted(bounds.values()))}"
            self.lines.append(
                (list(bounds), function((list(parameters), list(predicates)), f"v: {owner}", output, "v"))
            )

    def trait_bound(self, syntax: Syntax, impl: Json) -> str:
        """Returns the trait of an impl as a bound that also fixes its associated types."""
        arguments = syntax.arguments(impl["trait"]["args"])
        parts = [arguments[1:-1]] if arguments else []
        for member in self.members(syntax, impl["items"]):
            if associated := member["inner"].get("assoc_type"):
                parts.append(f"{member['name']} = {syntax.type(associated['type'])}")
        return syntax.name(impl["trait"]["id"]) + angled(parts)

    def inherent(self, syntax: Syntax, path: str, impl: Json, generics: Generics) -> None:
        owner = f"<{syntax.self_type}>" if "<" in syntax.self_type else syntax.self_type
        for member in self.members(syntax, impl["items"]):
            name = f"{path}::{member['name']}"
            if self.listed is not None and name not in self.listed:
                continue
            expression = f"{owner}::{identifier(member['name'])}"
            if method := member["inner"].get("function"):
                self.call(syntax, name, expression, method, generics)
            else:
                self.constant(syntax, name, expression, member["inner"]["assoc_const"]["type"])

    def trait(self, syntax: Syntax, path: str, trait: Json) -> None:
        """Checks that callers can call every method, and that an implementation needs no further item."""
        name = f"«{path}»{own_arguments(trait['generics'])}"
        parameters, predicates = syntax.generics(trait["generics"])
        caller = replace(syntax, self_type="This")
        generics = ([*parameters, f"This: {name}"], predicates)
        members = self.members(syntax, trait["items"])
        required = []
        for member in members:
            forwarded = f"<This as {name}>::{member['name']}"
            match member["inner"]:
                case {"function": method}:
                    self.call(caller, f"{path}::{member['name']}", forwarded, method, generics)
                    if not method["has_body"]:
                        required.append(self.required_method(syntax, member["name"], forwarded, method))
                case {"assoc_const": constant}:
                    required.append(f"const {member['name']}: {syntax.type(constant['type'])} = {forwarded};")
                case _:
                    required.append(f"type {member['name']} = {forwarded};")
        if trait["bounds"]:
            predicates = [*predicates, f"Self: {syntax.bounds(trait['bounds'])}"]
        where = f" where {', '.join(predicates)}" if predicates else ""
        header = f"impl{angled(generics[0])} {name} for Own<This>{where}"
        self.add(f"trait {path}", f"const _: () = {{ struct Own<T>(T); {header} {{ {' '.join(required)} }} }};")
        if trait["is_dyn_compatible"] and not any("assoc_type" in member["inner"] for member in members):
            self.add(f"dyn {path}", function(syntax.generics(trait["generics"]), f"_: &dyn {name}", "", ""))

    def required_method(self, syntax: Syntax, name: str, forwarded: str, method: Json) -> str:
        inputs = method["sig"]["inputs"]
        signature = ", ".join(f"{'self' if each == 'self' else '_'}: {syntax.type(node)}" for each, node in inputs)
        output = syntax.type(method["sig"]["output"]) if method["sig"]["output"] else ""
        # An `impl Trait` result needs a concrete type, which the wrapped implementation supplies.
        body = f"{forwarded}({', '.join('any()' for _ in inputs)})" if "impl " in output else "any()"
        prefix = "async " if method["header"]["is_async"] else ""
        return prefix + function(syntax.generics(method["generics"]), signature, output, body, name)
