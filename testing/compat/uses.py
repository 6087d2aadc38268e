"""One line of Rust for each thing that a program can do with the public items of a release."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from rustdoc import Definition, Export, Item, Release, definition, tagged
from syntax import Generics, Syntax, angled

PHANTOM = "std::marker::PhantomData"
# Unstable traits that the compiler implements. A bound of `Drop` is of no use to a program.
IGNORED_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone", "Drop"}
NO_GENERICS = Generics()


@dataclass(frozen=True)
class Use:
    # The item, and in brackets the way in which it is used: `dmux_wire::Shim (literal)`.
    name: str
    code: str
    # Rustdoc does not record whether the release allows this use; the compiler decides.
    is_tentative: bool = False


def function(generics: Generics, parameters: str, body: str, output: str = "", qualifier: str = "") -> str:
    return f"{qualifier}fn f{generics.declaration()}({parameters}){output}{generics.where()} {{ {body} }}"


def same_type(generics: Generics, first: str, second: str) -> str:
    return function(generics, f"x: *mut {first}", "x", f" -> *mut {second}")


def implements(generics: Generics, type_: str, bounds: str) -> str:
    return function(generics, "", f"{PHANTOM}::<{type_}>", f" -> {PHANTOM}<impl ?Sized + {bounds}>")


def short(text: str) -> str:
    """Returns a type or trait without the modules in its paths."""
    return re.sub(r"\w+::|[«»]|'\w+ ", "", text)


def is_alias(export: Export) -> bool:
    return export.item is not None and not export.path.endswith(f"::{export.item.name}")


def uses_of_release(release: Release, crates: list[str]) -> Iterator[Use]:
    exports = [export for crate in crates for export in release.exports(release.roots[crate], crate)]
    paths: dict[Definition | None, str] = {}
    for export in sorted(exports, key=is_alias):
        if export.item and (defined := definition(export.item.crate, export.item.number)):
            paths.setdefault(defined, export.path)
    for export in exports:
        yield from uses_of_export(export, paths)


def uses_of_export(export: Export, paths: dict[Definition | None, str]) -> Iterator[Use]:
    path = export.path
    item = export.item
    yield Use(path, f"use {path} as _;")
    if item is None:
        return
    syntax = Syntax(item.crate, paths)
    main_path = paths.get(definition(item.crate, item.number), path)
    match item.kind:
        case "function":
            yield from calls(syntax, item, path, path, NO_GENERICS)
        case "constant":
            yield Use(f"{path} (type)", f"const C: {syntax.type(item.inner['type'])} = {path};")
        case "static":
            yield Use(
                f"{path} (type)", f"fn f() {{ let _: *const {syntax.type(item.inner['type'])} = &raw const {path}; }}"
            )
        case "type_alias":
            generics = syntax.generics(item.inner["generics"])
            alias = path + angled(generics.arguments)
            yield Use(f"{path} (type)", same_type(generics, alias, syntax.pointee(item.inner["type"])))
        case "struct" | "enum" | "union" if path != main_path:
            generics = syntax.generics(item.inner["generics"])
            arguments = angled(generics.arguments)
            yield Use(f"{path} (type)", same_type(generics, path + arguments, main_path + arguments))
        case "struct" | "enum" | "union":
            yield from uses_of_type(syntax, item, path)
        case "trait" if path == main_path:
            yield from uses_of_trait(syntax, item, path)


def uses_of_type(syntax: Syntax, item: Item, path: str) -> Iterator[Use]:
    generics = syntax.generics(item.inner["generics"])
    type_ = path + angled(generics.arguments)
    syntax = replace(syntax, self_type=type_)
    if item.kind == "struct":
        yield from uses_of_fields(syntax, item, path, generics, item.is_from_protobuf())
    elif item.kind == "enum":
        variants = item.children(item.inner["variants"])
        for variant in variants:
            name = f"{path}::{variant.name}"
            yield Use(name, function(generics, f"x: {type_}", f"if let {name} {{ .. }} = x {{}}"))
            yield from uses_of_fields(syntax, variant, name, generics, False)
        if not item.is_non_exhaustive() and not item.is_from_protobuf():
            arms = "".join(f"{path}::{variant.name} {{ .. }} => {{}} " for variant in variants)
            yield Use(f"{path} (exhaustive match)", function(generics, f"x: {type_}", f"match x {{ {arms}}}"))
    for block in item.children(item.inner["impls"]):
        yield from uses_of_impl(syntax, block, path, generics)


def uses_of_fields(syntax: Syntax, item: Item, path: str, generics: Generics, may_grow: bool) -> Iterator[Use]:
    """Yields the uses of the fields of a struct or variant, and of its literal."""
    shape, inner = tagged(item.inner["kind"])
    if inner is None:
        numbers = []
    elif shape == "tuple":
        numbers = inner
    else:
        numbers = inner["fields"] + [None] * inner["has_stripped_fields"]
    fields = item.children(numbers)
    for field in fields:
        check = f"let _: *mut {syntax.pointee(field.inner)} = &raw mut *field;"
        body = f"if let {path} {{ {field.name}: field, .. }} = x {{ {check} }}"
        yield Use(f"{path}::{field.name}", function(generics, f"x: &mut {syntax.self_type}", body))
    if None in numbers or item.is_non_exhaustive() or may_grow:
        return
    if inner is None:
        literal = path
    elif shape == "tuple":
        literal = f"{path}({'loop {}, ' * len(fields)})"
    else:
        literal = f"{path} {{ {''.join(f'{field.name}: loop {{}}, ' for field in fields)}}}"
    yield Use(f"{path} (literal)", function(generics, "", literal, f" -> {syntax.self_type}"))


def uses_of_impl(syntax: Syntax, block: Item, path: str, of_type: Generics) -> Iterator[Use]:
    if block.inner["blanket_impl"] or block.inner["is_negative"]:
        return
    type_ = syntax.type(block.inner["for"])
    syntax = replace(syntax, self_type=type_)
    generics = syntax.generics(block.inner["generics"])
    if block.inner["is_synthetic"]:
        # Rustdoc's implementations of auto traits lack the type's own bounds.
        generics += Generics(predicates=of_type.predicates)
    members = block.children(block.inner["items"])
    if block.inner["trait"] is None:
        for member in members:
            name = f"{path}::{member.name}"
            if member.kind == "function":
                yield from calls(syntax, member, name, f"<{type_}>::{member.name}", generics)
            else:
                body = f"let _: {syntax.type(member.inner['type'])} = <{type_}>::{member.name};"
                yield Use(name, function(generics, "", body))
        return
    trait = syntax.path(block.inner["trait"])
    if short(trait) in IGNORED_TRAITS:
        return
    subject = "" if type_.partition("<")[0] == path else f" for {short(type_)}"
    name = f"{path} (impl {short(trait)}{subject})"
    yield Use(name, implements(generics, type_, trait))
    for member in members:
        if member.kind == "assoc_type":
            yield Use(
                name, same_type(generics, f"<{type_} as {trait}>::{member.name}", syntax.type(member.inner["type"]))
            )


def calls(syntax: Syntax, item: Item, name: str, callee: str, outer: Generics) -> Iterator[Use]:
    """Yields a function with the same signature that calls the item, and one that sends its future to a thread."""
    header = item.inner["header"]
    signature = item.inner["sig"]
    own = syntax.generics(item.inner["generics"])
    generics = outer + own
    inputs = [syntax.type(type_) for _, type_ in signature["inputs"]]
    output = syntax.output(signature["output"])
    if receiver := borrowed_receiver(signature):
        # Elided lifetimes of a method's result are those of `self`. A free function must name them.
        lifetime = receiver["lifetime"] or "'receiver"
        generics += NO_GENERICS if receiver["lifetime"] else Generics((lifetime,))
        inputs[0] = inputs[0].replace("&'_", f"&{lifetime}", 1)
        output = replace(syntax, elided=lifetime).output(signature["output"])
    parameters = ", ".join(f"a{number}: {type_}" for number, type_ in enumerate(inputs))
    explicit = angled(argument for argument in own.arguments if not argument.startswith("'"))
    call = f"{callee}{explicit and f'::{explicit}'}({', '.join(f'a{number}' for number in range(len(inputs)))})"
    call = f"(unsafe {{ {call} }})" if header["is_unsafe"] else call
    if header["is_async"]:
        yield Use(f"{name} (call)", function(generics, parameters, f"{call}.await", output, "async "))
        sent = function(generics, parameters, f"fn send(_: impl Send) {{}} send({call})")
        yield Use(f"{name} (future is Send)", sent, is_tentative=True)
    else:
        yield Use(f"{name} (call)", function(generics, parameters, call, output, "const " * header["is_const"]))


def borrowed_receiver(signature: Any) -> Any:
    """Returns the reference of `&self` or `&mut self`, if the function has one."""
    inputs = signature["inputs"]
    return inputs[0][1].get("borrowed_ref") if inputs and inputs[0][0] == "self" else None


def uses_of_trait(syntax: Syntax, item: Item, path: str) -> Iterator[Use]:
    caller = replace(syntax, self_type="Implementor")
    own = caller.generics(item.inner["generics"])
    trait = path + angled(own.arguments)
    generics = own + Generics(("Implementor",), (), (f"Implementor: {trait}",))
    members = item.children(item.inner["items"])
    for member in members:
        if member.kind == "function":
            callee = f"<Implementor as {trait}>::{member.name}"
            yield from calls(caller, member, f"{path}::{member.name}", callee, generics)
    if supertraits := caller.bounds(item.inner["bounds"]):
        yield Use(f"{path} (supertraits)", implements(generics, "Implementor", supertraits))
    yield Use(f"{path} (dyn)", function(own, f"_: &dyn {trait}", ""), is_tentative=True)

    # The program's type has the release's supertraits, and takes its associated items from any other implementation.
    generics += Generics(predicates=(f"Self: {syntax.bounds(item.inner['bounds'])}",))
    unsafe = "unsafe " * item.inner["is_unsafe"]
    head = f"struct Own<T>(T); {unsafe}impl{generics.declaration()} {trait} for Own<Implementor>{generics.where()}"
    required = [member for member in members if not member.inner.get("has_body")]
    for chosen in [required, members]:
        body = " ".join(trait_member(syntax, member, trait) for member in chosen)
        yield Use(f"{path} (impl)", f"{head} {{ {body} }}")


def trait_member(syntax: Syntax, member: Item, trait: str) -> str:
    borrowed = f"<Implementor as {trait}>::{member.name}"
    if member.kind == "assoc_type":
        return f"type {member.name} = {borrowed};"
    if member.kind == "assoc_const":
        return f"const {member.name}: {syntax.type(member.inner['type'])} = {borrowed};"
    header = member.inner["header"]
    signature = member.inner["sig"]
    generics = syntax.generics(member.inner["generics"])
    qualifier = "async " * header["is_async"] + "unsafe " * header["is_unsafe"]
    inputs = ", ".join(
        f"{'self' if name == 'self' else '_'}: {syntax.type(type_)}" for name, type_ in signature["inputs"]
    )
    output = syntax.output(signature["output"])
    # An opaque result needs a value of some type that has its bounds.
    body = {"Future": "async { loop {} }", "Iterator": "std::iter::empty()"}.get(
        short(output).removeprefix(" -> impl ").partition("<")[0], "loop {}"
    )
    return f"{qualifier}fn {member.name}{generics.declaration()}({inputs}){output}{generics.where()} {{ {body} }}"
