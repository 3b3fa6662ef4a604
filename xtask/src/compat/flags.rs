//! Lists the commands and flags of a program, from the types for which clap derives its parser.

use anyhow::Context;
use heck::ToKebabCase as _;
use proc_macro2::TokenTree;
use syn::{Attribute, Fields, GenericArgument, Item, Meta, PathArguments, Type};

use super::source::{Source, string};

/// Returns the subcommands and long flags of `program`, each with the command that has it:
/// `clusterkit ready --wait`.
pub(super) fn list<'a>(
    program: &str,
    sources: impl Iterator<Item = &'a Source>,
) -> anyhow::Result<Vec<String>> {
    let mut items = Vec::new();
    for source in sources {
        let file = syn::parse_file(&source.text);
        items.extend(file.with_context(|| source.path.clone())?.items);
    }
    let root = items.iter().find_map(|item| match item {
        Item::Struct(root) if has(&root.attrs, "derive", "Parser") => Some(root),
        _ => None,
    });
    let root = root.with_context(|| format!("no type of {program} derives `Parser`"))?;
    let mut found = Vec::new();
    add_fields(&items, program, &root.fields, &mut found);
    Ok(found)
}

fn add_fields(items: &[Item], command: &str, fields: &Fields, found: &mut Vec<String>) {
    for field in fields {
        let is_nested = |kind| has(&field.attrs, "command", kind);
        match &field.ident {
            Some(name) if !is_nested("flatten") && !is_nested("subcommand") => {
                if has(&field.attrs, "arg", "long") {
                    let flag = value(&field.attrs, "arg", "long");
                    let name = name.to_string().trim_prefix("r#").to_kebab_case();
                    found.push(format!("{command} --{}", flag.unwrap_or(name)));
                }
            }
            _ => add_type(items, command, &field.ty, found),
        }
    }
}

/// Adds the flags of a struct, or the subcommands of an enum.
fn add_type(items: &[Item], command: &str, ty: &Type, found: &mut Vec<String>) {
    let Type::Path(path) = ty else { return };
    let Some(last) = path.path.segments.last() else {
        return;
    };
    // An `Option` or a `Box`.
    if let PathArguments::AngleBracketed(generics) = &last.arguments
        && let Some(GenericArgument::Type(inner)) = generics.args.first()
    {
        return add_type(items, command, inner, found);
    }
    for item in items {
        match item {
            Item::Struct(args) if args.ident == last.ident => {
                add_fields(items, command, &args.fields, found);
            }
            Item::Enum(commands) if commands.ident == last.ident => {
                for variant in &commands.variants {
                    let name = value(&variant.attrs, "command", "name");
                    let name = name.unwrap_or_else(|| variant.ident.to_string().to_kebab_case());
                    let subcommand = format!("{command} {name}");
                    add_fields(items, &subcommand, &variant.fields, found);
                    found.push(subcommand);
                }
            }
            _ => {}
        }
    }
}

/// Returns the tokens inside the attributes called `name`.
fn arguments(attributes: &[Attribute], name: &str) -> Vec<String> {
    let lists = attributes
        .iter()
        .filter_map(|attribute| match &attribute.meta {
            Meta::List(list) if list.path.is_ident(name) => Some(list.tokens.clone()),
            _ => None,
        });
    lists
        .flatten()
        .map(|tree: TokenTree| tree.to_string())
        .collect()
}

fn has(attributes: &[Attribute], name: &str, word: &str) -> bool {
    arguments(attributes, name)
        .iter()
        .any(|token| token == word)
}

/// Returns the string in `#[name(key = "..")]`.
fn value(attributes: &[Attribute], name: &str, key: &str) -> Option<String> {
    let tokens = arguments(attributes, name);
    let [.., value] = tokens
        .array_windows()
        .find(|[first, second, _]| first == key && second == "=")?;
    string(value).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flag_is_listed_with_its_command() {
        let text = r#"
            #[derive(Parser)]
            struct Cli { #[command(flatten)] common: Common, #[command(subcommand)] command: Option<Command> }
            struct Common { #[arg(long, env = "A")] token_file: String, #[arg(required = true)] node: String }
            enum Command { MayStop(StopArgs), #[command(name = "ls")] List { #[arg(long = "type")] kind: String } }
            struct StopArgs { #[arg(long)] wait: bool }
        "#;
        let source = Source {
            path: String::from("args.rs"),
            text: text.to_owned(),
        };
        let expected = [
            "ck --token-file",
            "ck may-stop --wait",
            "ck may-stop",
            "ck ls --type",
            "ck ls",
        ];
        assert_eq!(list("ck", [&source].into_iter()).unwrap(), expected);
    }
}
