"""Rust source text of rustdoc's types, bounds and generics."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from rustdoc import Definition, definition, tagged


def angled(arguments: Iterable[str]) -> str:
    text = ", ".join(arguments)
    return f"<{text}>" if text else ""


@dataclass(frozen=True)
class Generics:
    # Parameters as in a declaration, and as arguments. Their bounds are among the predicates.
    parameters: tuple[str, ...] = ()
    arguments: tuple[str, ...] = ()
    predicates: tuple[str, ...] = ()

    def __add__(self, other: "Generics") -> "Generics":
        return Generics(
            self.parameters + other.parameters, self.arguments + other.arguments, self.predicates + other.predicates
        )

    def declaration(self) -> str:
        return angled(sorted(self.parameters, key=lambda parameter: not parameter.startswith("'")))

    def where(self) -> str:
        return f" where {', '.join(self.predicates)}" if self.predicates else ""


@dataclass(frozen=True)
class Syntax:
    crate: Any
    # A public path of each item of the release.
    paths: dict[Definition | None, str]
    self_type: str = "Self"
    # The lifetime that elided ones stand for.
    elided: str = "'_"

    def path(self, path: Any) -> str:
        """An item without a known public path is written as «the path of its definition»."""
        defined = definition(self.crate, path["id"]) or ("", path["path"])
        name = self.paths.get(defined) or f"«{'::'.join(defined[1:])}»"
        return name + self.arguments(path["args"])

    def arguments(self, arguments: Any) -> str:
        if arguments is None:
            return ""
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return self.call(inner["inputs"], inner["output"])
        return angled([*map(self.argument, inner["args"]), *map(self.constraint, inner["constraints"])])

    def call(self, inputs: list[Any], output: Any) -> str:
        # Elision starts anew in the signature of a closure or function pointer.
        nested = Syntax(self.crate, self.paths, self.self_type)
        return f"({', '.join(map(nested.type, inputs))}){nested.output(output)}"

    def output(self, output: Any) -> str:
        return f" -> {self.type(output)}" if output else ""

    def argument(self, argument: Any) -> str:
        kind, inner = tagged(argument)
        if kind == "lifetime":
            return self.lifetime(inner)
        return self.type(inner) if kind == "type" else f"{{ {inner['expr']} }}"

    def constraint(self, constraint: Any) -> str:
        kind, inner = tagged(constraint["binding"])
        name: str = constraint["name"]
        return f"{name} = {self.type(inner['type'])}" if kind == "equality" else f"{name}: {self.bounds(inner)}"

    def lifetime(self, lifetime: str | None) -> str:
        return self.elided if lifetime is None or lifetime == "'_" else lifetime

    def binder(self, parameters: list[Any]) -> str:
        return f"for{angled(parameter['name'] for parameter in parameters)} " if parameters else ""

    def bounds(self, bounds: list[Any]) -> str:
        return " + ".join(map(self.bound, bounds))

    def bound(self, bound: Any) -> str:
        kind, inner = tagged(bound)
        if kind == "outlives":
            return self.lifetime(inner)
        if kind == "use":
            return f"use<{', '.join(self.lifetime(tagged(captured)[1]) for captured in inner)}>"
        modifier = "?" if inner.get("modifier") == "maybe" else ""
        return self.binder(inner["generic_params"]) + modifier + self.path(inner["trait"])

    def pointee(self, type_: Any) -> str:
        return f"({self.type(type_)})" if tagged(type_)[0] in ("dyn_trait", "impl_trait") else self.type(type_)

    def type(self, type_: Any) -> str:
        kind, inner = tagged(type_)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return {"Self": self.self_type, "never": "!"}.get(inner, str(inner))
            case "tuple":
                return f"({''.join(f'{self.type(element)}, ' for element in inner)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                mutable = "mut " if inner["is_mutable"] else ""
                return f"&{self.lifetime(inner['lifetime'])} {mutable}{self.pointee(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.pointee(inner['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                bounds = [{"trait_bound": trait} for trait in inner["traits"]]
                bounds += [{"outlives": inner["lifetime"]}] if inner["lifetime"] else []
                return f"dyn {self.bounds(bounds)}"
            case "qualified_path":
                owner = self.type(inner["self_type"])
                # Rustdoc omits the trait's name and arguments where the source has `T::Item`.
                if inner["trait"] and inner["trait"]["path"]:
                    owner = f"<{owner} as {self.path(inner['trait'])}>"
                return f"{owner}::{inner['name']}{self.arguments(inner['args'])}"
            case "function_pointer":
                header = inner["header"]
                prefix = self.binder(inner["generic_params"]) + ("unsafe " if header["is_unsafe"] else "")
                prefix += "" if header["abi"] == "Rust" else 'extern "C" '
                inputs = [input_type for _, input_type in inner["sig"]["inputs"]]
                return f"{prefix}fn{self.call(inputs, inner['sig']['output'])}"
        return "_"

    def generics(self, generics: Any) -> Generics:
        parameters = []
        arguments = []
        predicates = []
        for parameter in generics["params"]:
            name = parameter["name"]
            kind, inner = tagged(parameter["kind"])
            # A synthetic parameter is an `impl Trait` among the arguments, and is written there.
            if inner.get("is_synthetic"):
                continue
            parameters.append(f"const {name}: {self.type(inner['type'])}" if kind == "const" else name)
            arguments.append(name)
            if bounds := " + ".join(inner.get("outlives", [])) or self.bounds(inner.get("bounds", [])):
                predicates.append(f"{name}: {bounds}")
        for kind, inner in map(tagged, generics["where_predicates"]):
            if kind == "lifetime_predicate":
                predicates.append(f"{inner['lifetime']}: {' + '.join(inner['outlives'])}")
            else:
                subject = self.binder(inner["generic_params"]) + self.type(inner["type"])
                predicates.append(f"{subject}: {self.bounds(inner['bounds'])}")
        return Generics(tuple(parameters), tuple(arguments), tuple(predicates))
