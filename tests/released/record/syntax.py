"""Writes the types, bounds and generics of rustdoc's JSON as Rust."""

import re
from dataclasses import dataclass, replace

from interface import Interface, Item, Json

# Rustdoc names an item where it is defined, which is often a private module. This table maps such modules to
# public ones; the longest prefix wins. Without an entry, `std::MODULE::Name` or `CRATE::Name` is assumed.
PUBLIC_MODULES = {
    "futures_core": "futures",
    "futures_core::future": "futures::future",
    "http": "axum::http",
    "http_body": "tonic::codegen",
    "hyper::body": "hyper::body",
    "prost::encoding": "prost::encoding",
    "rustls": "tokio_rustls::rustls",
    "rustls::webpki": "tokio_rustls::rustls::server",
    "rustls_pki_types::pem": "tokio_rustls::rustls::pki_types::pem",
    "serde_core::de": "serde::de",
    "serde_core::ser": "serde",
    "std::os::fd": "std::os::fd",
    "tokio::io": "tokio::io",
    "tokio::runtime": "tokio::runtime",
    "tokio::sync": "tokio::sync",
    "tokio::sync::mpsc": "tokio::sync::mpsc",
    "tokio::sync::oneshot": "tokio::sync::oneshot",
    "tokio::sync::watch": "tokio::sync::watch",
    "tonic::body": "tonic::body",
    "tonic::client": "tonic::client",
    "tonic::codec": "tonic::codec",
    "tonic::codegen": "tonic::codegen",
    "tonic::server": "tonic::server",
    "tonic::service::interceptor": "tonic::service::interceptor",
    "tower_service": "tower",
    "ureq::tls": "ureq::tls",
}
KEYWORDS = {"async", "final", "gen", "in", "loop", "match", "move", "ref", "type", "use"}

# A path between these marks is replaced by an imported name when the file is written.
MARKED_PATH = re.compile("«(.*?)»")


class UnnameableError(Exception):
    """A signature contains a type that has no public path."""


def identifier(name: str) -> str:
    return f"r#{name}" if name in KEYWORDS else name


def foreign_path(definition: str) -> str:
    *modules, name = re.sub("^(core|alloc)::", "std::", definition).split("::")
    for length in range(len(modules), 0, -1):
        if public := PUBLIC_MODULES.get("::".join(modules[:length])):
            return f"{public}::{name}"
    return "::".join([*modules[: 2 if modules[0] == "std" else 1], name])


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


def has_only_type_arguments(trait: Json) -> bool:
    arguments = (trait["args"] or {}).get("angle_bracketed")
    return arguments is not None and not arguments["constraints"]


@dataclass(frozen=True)
class Syntax:
    """Writes the signatures of one crate."""

    interface: Interface
    crate: str
    # The type that `Self` stands for.
    self_type: str = "Self"
    # The name that elided lifetimes get.
    elided: str = "'_"
    # The traits with arguments that the surrounding `where` clause names.
    traits_in_scope: tuple[Json, ...] = ()

    def name(self, target: int) -> str:
        resolved = self.interface.resolve(self.crate, target)
        if paths := self.interface.paths.get(resolved):
            return f"«{paths[0]}»"
        if isinstance(resolved, Item) or resolved.startswith("magnetar"):
            raise UnnameableError
        return f"«{foreign_path(resolved)}»"

    def path(self, path: Json) -> str:
        return self.name(path["id"]) + self.arguments(path["args"])

    def lifetime(self, name: str | None) -> str:
        return self.elided if name is None or name == "'_" else name

    def arguments(self, arguments: Json | None) -> str:
        if not arguments:
            return ""
        if call := arguments.get("parenthesized"):
            return self.call(call["inputs"], call["output"])
        parts = []
        for argument in arguments["angle_bracketed"]["args"]:
            match argument:
                case {"lifetime": lifetime}:
                    parts.append(self.lifetime(lifetime))
                case {"type": inner}:
                    parts.append(self.type(inner))
                case _:
                    parts.append(argument["const"]["expr"])
        for constraint in arguments["angle_bracketed"]["constraints"]:
            match constraint["binding"]:
                case {"equality": {"type": inner}}:
                    parts.append(f"{constraint['name']} = {self.type(inner)}")
                case binding:
                    parts.append(f"{constraint['name']}: {self.bounds(binding['constraint'])}")
        return angled(parts)

    def call(self, inputs: list[Json], output: Json | None) -> str:
        """Writes the `(A, B) -> C` of a closure or a function pointer, whose elided lifetimes are its own."""
        inner = Syntax(self.interface, self.crate, self.self_type)
        return f"({', '.join(map(inner.type, inputs))})" + (f" -> {inner.type(output)}" if output else "")

    def type(self, node: Json) -> str:
        match node:
            case {"resolved_path": path}:
                return self.path(path)
            case {"generic": name} | {"primitive": name}:
                return {"Self": self.self_type, "never": "!"}.get(name) or str(name)
            case {"tuple": members}:
                return f"({', '.join(map(self.type, members))}{',' if len(members) == 1 else ''})"
            case {"slice": inner}:
                return f"[{self.type(inner)}]"
            case {"array": array}:
                return f"[{self.type(array['type'])}; {array['len']}]"
            case {"borrowed_ref": reference}:
                lifetime = f"{self.lifetime(reference['lifetime'])} ".removeprefix("'_ ")
                inner = self.type(reference["type"])
                if inner.startswith(("dyn ", "impl ")) and " + " in inner:
                    inner = f"({inner})"
                return f"&{lifetime}{'mut ' if reference['is_mutable'] else ''}{inner}"
            case {"impl_trait": bounds}:
                return f"impl {self.bounds(bounds)}"
            case {"dyn_trait": dynamic}:
                parts = [self.binder(each) + self.path(each["trait"]) for each in dynamic["traits"]]
                return "dyn " + " + ".join(
                    parts + ([self.lifetime(dynamic["lifetime"])] if dynamic["lifetime"] else [])
                )
            case {"function_pointer": pointer}:
                inputs = [inner for _, inner in pointer["sig"]["inputs"]]
                return f"{self.binder(pointer)}fn{self.call(inputs, pointer['sig']['output'])}"
            case {"qualified_path": qualified}:
                owner = self.type(qualified["self_type"])
                trait = qualified["trait"]
                if trait and not trait["path"]:
                    # The source has the short form `T::Name`, for which rustdoc omits the trait's arguments.
                    trait = next((bound for bound in self.traits_in_scope if bound["id"] == trait["id"]), None)
                if trait:
                    owner = f"<{owner} as {self.path(trait)}>"
                return f"{owner}::{qualified['name']}"
        raise SystemExit(f"this kind of type is not supported: {node}")

    def binder(self, node: Json) -> str:
        names = [parameter["name"] for parameter in node["generic_params"]]
        return f"for{angled(names)} " if names else ""

    def bounds(self, bounds: list[Json]) -> str:
        parts = []
        for bound in bounds:
            match bound:
                case {"trait_bound": trait}:
                    maybe = "?" if trait["modifier"] == "maybe" else ""
                    parts.append(self.binder(trait) + maybe + self.path(trait["trait"]))
                case {"outlives": lifetime}:
                    parts.append(self.lifetime(lifetime))
                case _:
                    parts.append(f"use<{', '.join(name for each in bound['use'] for name in each.values())}>")
        return " + ".join(parts)

    def generics(self, generics: Json) -> tuple[list[str], list[str]]:
        """Returns the parameters and the `where` predicates."""
        parameters = []
        for parameter in generics["params"]:
            name = parameter["name"]
            match parameter["kind"]:
                case {"lifetime": {"outlives": outlives}}:
                    parameters.append(f"{name}: {' + '.join(outlives)}" if outlives else name)
                case {"type": {"bounds": bounds, "is_synthetic": False}}:
                    parameters.append(f"{name}: {self.bounds(bounds)}" if bounds else name)
                case {"const": constant}:
                    parameters.append(f"const {name}: {self.type(constant['type'])}")
        predicates = []
        scope = self
        for predicate in generics["where_predicates"]:
            if bound := predicate.get("bound_predicate"):
                predicates.append(f"{scope.binder(bound)}{scope.type(bound['type'])}: {scope.bounds(bound['bounds'])}")
                traits = [each["trait_bound"]["trait"] for each in bound["bounds"] if "trait_bound" in each]
                usable = [each for each in traits if has_only_type_arguments(each)]
                scope = replace(scope, traits_in_scope=(*scope.traits_in_scope, *usable))
            else:
                outlives = predicate["lifetime_predicate"]
                predicates.append(f"{outlives['lifetime']}: {' + '.join(outlives['outlives'])}")
        return parameters, predicates
