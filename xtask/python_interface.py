"""Prints the public interface of the Python package in the given folder, for `cargo xtask compat`.

It parses the source, so the package's dependencies need not be installed. Each parameter has a line of its own: a new
optional one only adds a line, while a new required one changes the line of its function.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path


def is_public(name: str) -> bool:
    is_special = name.endswith("__") and name not in ("__slots__", "__post_init__")
    return is_special or not name.startswith("_")


def shown(prefix: str, node: ast.expr | None) -> str:
    return prefix + ast.unparse(node) if node else ""


def statements(file: Path) -> list[ast.stmt]:
    return ast.parse(file.read_bytes()).body


def name_of(node: ast.stmt) -> str:
    """Returns the name that a statement defines, or `_`."""
    if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
        return node.name
    if isinstance(node, ast.AnnAssign):
        return ast.unparse(node.target)
    return ast.unparse(node.targets[0]) if isinstance(node, ast.Assign) else "_"


def definitions(file: Path, name: str) -> Iterator[tuple[Path, ast.stmt]]:
    """Finds what `name` means in `file`, through relative imports."""
    for node in statements(file):
        if name_of(node) == name:
            yield file, node
        elif isinstance(node, ast.ImportFrom) and node.level and node.module:
            module = file.parents[node.level - 1].joinpath(*node.module.split("."))
            source = module / "__init__.py" if module.is_dir() else module.with_suffix(".py")
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    yield from definitions(source, alias.name)


def of_function(path: str, node: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[str]:
    args = node.args
    positional = args.posonlyargs + args.args
    defaults = dict(zip(reversed(positional), reversed(args.defaults)))
    defaults.update({arg: value for arg, value in zip(args.kwonlyargs, args.kw_defaults) if value})
    required = ", ".join(arg.arg for arg in positional + args.kwonlyargs if arg not in defaults)
    marks = "".join(shown(" @", decorator) for decorator in node.decorator_list)
    marks += " async" if isinstance(node, ast.AsyncFunctionDef) else ""
    yield f"{path}({required}){shown(' -> ', node.returns)}{marks}"
    for index, arg in enumerate(positional + args.kwonlyargs):
        place = f"argument {index}" if arg in positional else "keyword"
        name = "/" if arg in args.posonlyargs else arg.arg
        if name not in ("self", "cls"):
            yield f"{path} {place} {name}{shown(': ', arg.annotation)}{shown(' = ', defaults.get(arg))}"
    for stars, rest in (("*", args.vararg), ("**", args.kwarg)):
        if rest:
            yield f"{path} {stars}{shown(': ', rest.annotation)}"


def has_default(field: ast.AnnAssign) -> bool:
    value = shown("", field.value)
    return "default" in value if value.startswith("field(") else bool(value)


def of_class(path: str, file: Path, node: ast.ClassDef, public: set[str], overridden: set[str]) -> Iterator[str]:
    members = [member for member in node.body if is_public(name_of(member)) and name_of(member) not in overridden]
    for member in members:
        yield from of_statement(f"{path}.{name_of(member)}", file, member, public)
    if any("dataclass" in ast.unparse(decorator) for decorator in node.decorator_list):
        fields = [member for member in members if isinstance(member, ast.AnnAssign)]
        yield f"{path}({', '.join(name_of(field) for field in fields if not has_default(field))})"
        yield from (f"{path} field {index} {name_of(field)}" for index, field in enumerate(fields))
    for part in (part for part in ast.walk(node) if isinstance(part, ast.Attribute)):
        if isinstance(part.ctx, ast.Store) and ast.unparse(part.value) == "self" and is_public(part.attr):
            yield f"{path}.{part.attr}"
    for base in map(ast.unparse, node.bases):
        found = list(definitions(file, base))
        if base in public or not found and base != "ABC":
            yield f"{path} is {base}"
        # Members are listed where applications see them, so a private base class is free to change.
        for source, parent in found:
            if isinstance(parent, ast.ClassDef):
                yield from of_class(path, source, parent, public, overridden | set(map(name_of, members)))


def of_statement(path: str, file: Path, node: ast.stmt, public: set[str]) -> Iterator[str]:
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
        yield from of_function(path, node)
    elif isinstance(node, ast.AnnAssign):
        yield path + shown(": ", node.annotation)
    else:
        yield path
        if isinstance(node, ast.ClassDef):
            yield from of_class(path, file, node, public, set())


def exports(file: Path) -> set[str]:
    for node in statements(file):
        if isinstance(node, ast.Assign) and name_of(node) == "__all__":
            return set(ast.literal_eval(node.value))
    return set(filter(is_public, map(name_of, statements(file))))


def of_package(package: Path) -> Iterator[str]:
    for file in package.rglob("*.py"):
        parts = file.relative_to(package.parent).with_suffix("").parts
        if not all(map(is_public, parts)):
            continue
        module = ".".join(parts).removesuffix(".__init__")
        # Only the stub has the names of a module that protoc has generated.
        if file.with_suffix(".pyi").exists():
            file = file.with_suffix(".pyi")
        public = exports(file)
        for name in public:
            for source, node in definitions(file, name):
                yield from of_statement(f"{module}.{name}", source, node, public)


if __name__ == "__main__":
    print("\n".join(sorted(set(of_package(Path(sys.argv[1]))))))
