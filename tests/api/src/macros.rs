//! Expands the simple `macro_rules!` that define items: one rule, used in the module that defines it.

use proc_macro2::{Group, TokenStream, TokenTree};
use std::collections::BTreeMap;

/// The tokens of each variable, by its name and its index in each repetition around it.
type Captures = BTreeMap<(String, Vec<usize>), Vec<TokenTree>>;

/// The items that a call defines; `None` if the macro is not that simple.
pub fn expand(rules: &TokenStream, arguments: TokenStream) -> Option<Vec<syn::Item>> {
    let [TokenTree::Group(pattern), _, _, TokenTree::Group(body), ..] = &list(rules.clone())[..] else { return None };
    let mut captures = Captures::new();
    capture(&list(pattern.stream()), &list(arguments), &[], &mut captures)?;
    syn::parse2::<syn::File>(substitute(&list(body.stream()), &[], &captures)?).ok().map(|file| file.items)
}

fn list(tokens: TokenStream) -> Vec<TokenTree> {
    tokens.into_iter().collect()
}

fn is(token: &TokenTree, characters: &str) -> bool {
    matches!(token, TokenTree::Punct(mark) if characters.contains(mark.as_char()))
}

/// Splits what follows `$(...)` into the separator, if any, and the tokens after the operator.
fn separator(tokens: &[TokenTree]) -> Option<(&[TokenTree], &[TokenTree])> {
    tokens.iter().position(|token| is(token, "*+?")).map(|at| (&tokens[..at], &tokens[at + 1..]))
}

/// Matches the start of `input`, and returns the rest.
fn capture<'i>(pattern: &[TokenTree], mut input: &'i [TokenTree], at: &[usize], captures: &mut Captures) -> Option<&'i [TokenTree]> {
    let (rest, length) = match (pattern, input) {
        ([], _) => return Some(input),
        ([dollar, TokenTree::Group(repeated), rest @ ..], _) if is(dollar, "$") => {
            let ((separator, rest), mut index) = (separator(rest)?, 0);
            while let Some(after) = capture(&list(repeated.stream()), input, &[at, &[index]].concat(), captures) {
                (input, index) = (capture(separator, after, at, captures).unwrap_or(after), index + 1);
            }
            (rest, 0)
        }
        ([dollar, name, _, TokenTree::Ident(kind), rest @ ..], [_, ..]) if is(dollar, "$") => {
            let is_single = kind == "ident" || kind == "literal" || kind == "tt";
            let length = if is_single { 1 } else { 1 + input[1..].iter().take_while(|token| !is(token, ",;")).count() };
            captures.insert((name.to_string(), at.to_vec()), input[..length].to_vec());
            (rest, length)
        }
        ([TokenTree::Group(inner), rest @ ..], [TokenTree::Group(given), ..]) => {
            capture(&list(inner.stream()), &list(given.stream()), at, captures)?;
            (rest, 1)
        }
        ([literal, rest @ ..], [given, ..]) if literal.to_string() == given.to_string() => (rest, 1),
        _ => return None,
    };
    capture(rest, &input[length..], at, captures)
}

/// `None` if a variable has no value at this index, which ends a repetition.
fn substitute(mut body: &[TokenTree], at: &[usize], captures: &Captures) -> Option<TokenStream> {
    let mut out = Vec::new();
    loop {
        body = match body {
            [] => return Some(out.into_iter().collect()),
            [dollar, TokenTree::Group(repeated), rest @ ..] if is(dollar, "$") => {
                let (separator, rest) = separator(rest)?;
                let rounds =
                    (0..captures.len()).map_while(|index| substitute(&list(repeated.stream()), &[at, &[index]].concat(), captures));
                out.extend(rounds.map(list).collect::<Vec<_>>().join(separator));
                rest
            }
            [dollar, name, rest @ ..] if is(dollar, "$") => {
                out.extend_from_slice((0..=at.len()).find_map(|depth| captures.get(&(name.to_string(), at[..depth].to_vec())))?);
                rest
            }
            [TokenTree::Group(group), rest @ ..] => {
                out.push(Group::new(group.delimiter(), substitute(&list(group.stream()), at, captures)?).into());
                rest
            }
            [token, rest @ ..] => {
                out.push(token.clone());
                rest
            }
        };
    }
}
