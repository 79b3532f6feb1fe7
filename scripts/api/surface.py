"""What a program can rely on in a workspace's public items, as text that two versions can compare."""

from workspace import Item, Json, Key, Workspace

# The compiler implements these, and stable Rust cannot name them.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


class Surface:
    def __init__(self, workspace: Workspace, names: dict[Key, str]) -> None:
        self.names = names
        self._crates = {path for _, path in workspace.public if "::" not in path}
        # Path to signature. Programs break if an entry disappears or changes.
        self.items: dict[str, str] = {}
        self.parents: dict[str, str] = {}
        # The fields, variants and required trait items that programs list in full. They break if a list grows.
        self.exhaustive: dict[str, tuple[str, set[str]]] = {}
        # What modules export, by path.
        self.exports: dict[str, Item] = {}
        # The fields, variants and associated items, by path.
        self.members: dict[str, Item] = {}
        for (namespace, path), item in workspace.public.items():
            suffix = {"macro": "!", "value": "()" if item.key[0] == "function" else ""}.get(namespace, "")
            self.exports[path + suffix] = item
            self._add(path + suffix, path.rpartition("::")[0], item)

    def _record(self, path: str, parent: str, shape: str = "") -> None:
        self.items[path], self.parents[path] = shape, parent

    def _add(self, path: str, parent: str, item: Item) -> None:
        if not item.is_local:
            self._record(path, parent, item.key[1])
            return
        if item.is_hidden:
            return
        kind, inner = item.kind, item.inner
        is_exhaustive = "non_exhaustive" not in item.data["attrs"]
        self._record(path, parent, self._shape(item))
        if path not in self.exports:
            self.members[path] = item
        match kind:
            case "struct" | "variant":
                self._add_fields(path, item, is_exhaustive)
            case "enum":
                variants = [item.other(id) for id in inner["variants"]]
                for variant in variants:
                    self._add(f"{path}::{variant.name}", path, variant)
                if is_exhaustive:
                    self.exhaustive[path] = "variant", {variant.name for variant in variants}
            case "trait":
                members = [item.other(id) for id in inner["items"]]
                for member in members:
                    self._add(f"{path}::{member.name}", path, member)
                self.exhaustive[path] = "required item", {member.name for member in members if is_required(member)}
                if inner["is_dyn_compatible"]:
                    self._record(f"dyn {path}", path)
            case "function" if inner["header"]["is_const"]:
                self._record(f"{path} as a const fn", path)
        if kind in ("struct", "enum", "union", "trait"):
            for id in inner["implementations" if kind == "trait" else "impls"]:
                self._add_impl(path, item.other(id), of_trait=kind == "trait")

    def _add_fields(self, path: str, item: Item, is_exhaustive: bool) -> None:
        match item.inner["kind"]:
            case {"tuple": ids}:
                has_private = None in ids
            case {"plain": body} | {"struct": body}:
                ids, has_private = body["fields"], body["has_stripped_fields"]
            case _:
                ids, has_private = [], False
        fields = [item.other(id) for id in ids if id is not None]
        for field in fields:
            self._add(f"{path}.{field.name}", path, field)
        if is_exhaustive and not has_private:
            self.exhaustive[path] = "field", {field.name for field in fields}

    def _add_impl(self, path: str, block: Item, of_trait: bool) -> None:
        inner = block.inner
        if block.is_hidden or inner["is_negative"] or inner["blanket_impl"]:
            return
        members = [block.other(id) for id in inner["items"]]
        target, generics = self._text(block, inner["for"]), self._text(block, inner["generics"])
        if not inner["trait"]:
            # Blocks for different type arguments can define the same name.
            arguments = target[target.find("<") :] if "<" in target else ""
            for member in members:
                member_path = f"{path}{arguments}::{member.name}"
                self._add(member_path, path, member)
                if generics and not member.is_hidden:
                    self.items[member_path] += f" in impl{generics}"
            return
        implemented = block.other(inner["trait"]["id"])
        implementor = inner["for"].get("resolved_path")
        if implemented.key[1].rpartition("::")[2] in UNSTABLE_TRAITS or self._is_private(implemented):
            return
        if of_trait and implementor and self._is_private(block.other(implementor["id"])):
            return
        name = f"impl {self._text(block, inner['trait'])} for {target}"
        # The bounds of an auto trait's impl follow from private fields.
        self._record(name, path, "" if inner["is_synthetic"] else generics)
        for member in members:
            if member.kind == "assoc_type":
                self._add(f"{name}: {member.name}", name, member)

    def _is_private(self, item: Item) -> bool:
        return item.key not in self.names and item.key[1].partition("::")[0] in self._crates

    def _shape(self, item: Item) -> str:
        inner = item.inner
        match item.kind:
            case "struct_field":
                return self._text(item, inner)
            case "function":
                header = inner["header"]
                words = [word for word in ("async", "unsafe") if header[f"is_{word}"]]
                return " ".join([*words, "fn"]) + self._text(item, inner["generics"]) + self._text(item, inner["sig"])
            case "variant":
                value = inner["discriminant"]
                return f"{form(inner['kind'])} variant" + (f" = {value['value']}" if value else "")
            case "struct":
                # With a private field, programs cannot tell a tuple struct from another.
                is_opaque = form(inner["kind"]) == "tuple" and None in inner["kind"]["tuple"]
                return f"{'plain' if is_opaque else form(inner['kind'])} struct{self._text(item, inner['generics'])}"
            case "module" | "macro" | "proc_macro":
                return item.kind
            case kind:
                parts = (self._text(item, inner.get(part)) for part in ("generics", "bounds", "type"))
                return " ".join(filter(None, ["unsafe" if inner.get("is_unsafe") else "", kind, *parts]))

    def _text(self, item: Item, value: Json) -> str:
        """Renders a type, a bound or generics. Common forms look like Rust; the others keep rustdoc's field names."""

        def text(value: Json) -> str:
            match value:
                case None | False:
                    return ""
                case list():
                    return ", ".join(map(text, value))
                case {"id": id, "path": written, "args": arguments}:
                    kind, path = key = item.other(id).key
                    # A type without a public path may move, and one inside a function or constant has no path.
                    if kind == "unknown" or self._is_private(item.other(id)):
                        path = (written if kind == "unknown" else path).rpartition("::")[2]
                    return self.names.get(key, path) + text(arguments)
                case {"angle_bracketed": {"args": arguments, "constraints": constraints}}:
                    return f"<{text(arguments + constraints)}>" if arguments or constraints else ""
                case {"params": parameters, "where_predicates": predicates}:
                    # An `impl Trait` argument is also listed as a parameter.
                    named = [each for each in parameters if not each["kind"].get("type", {}).get("is_synthetic")]
                    return f"<{text(named + predicates)}>" if named or predicates else ""
                case {"inputs": inputs, "output": output, "is_c_variadic": _}:
                    return f"({text([type for _, type in inputs])})" + (f" -> {text(output)}" if output else "")
                case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": is_mutable, "type": target}}:
                    return f"&{lifetime + ' ' if lifetime else ''}{'mut ' if is_mutable else ''}{text(target)}"
                case {"tuple": members}:
                    return f"({text(members)})"
                case {"slice": member}:
                    return f"[{text(member)}]"
                case {"resolved_path": only} | {"primitive": only} | {"generic": only}:
                    return text(only)
                case {"type": only} if len(value) == 1:
                    return text(only)
                case dict():
                    fields = ((name, text(field)) for name, field in value.items())
                    return "{" + ", ".join(f"{name}: {field}" for name, field in fields if field) + "}"
                case _:
                    return str(value)

        return text(value)


def form(kind: Json) -> str:
    return str(kind if isinstance(kind, str) else next(iter(kind)))


def is_required(member: Item) -> bool:
    default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[member.kind]
    return not member.inner[default]
