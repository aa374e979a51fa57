//! The macro `litepost_core::hint!`, which divides a template into text and commands at compile time.

use proc_macro2::TokenStream;
use quote::quote;
use syn::parse::{ParseStream, Parser as _};
use syn::punctuated::Punctuated;
use syn::{Error, Expr, Ident, LitStr, Result, Token};

/// Builds a `Hint` from a template, in which `{name}` and `{}` work as in `format!`. Text can include another `Hint`.
///
/// A command stands in backticks, and begins with `litepost`. A value in it needs no quotes: `{name}` is one argument, and
/// after a flag it is that flag's value. `{names..}` inserts a list or an `Option` of `Argument`s.
#[proc_macro]
pub fn hint(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand.parse(input).unwrap_or_else(Error::into_compile_error).into()
}

fn expand(input: ParseStream<'_>) -> Result<TokenStream> {
    let literal: LitStr = input.parse()?;
    input.parse::<Option<Token![,]>>()?;
    let values = Punctuated::<Expr, Token![,]>::parse_terminated(input)?.into_iter();
    let text = literal.value();
    let mut template = Template { literal, values };

    let mut hint = quote!(::litepost_core::Hint::default());
    for (index, segment) in text.split("`litepost ").enumerate() {
        let mut prose = segment;
        if index > 0 {
            let (command, rest) = segment.split_once('`').ok_or_else(|| template.error("a backtick is missing"))?;
            hint.extend(template.command(command)?);
            prose = rest;
        }
        hint.extend(template.pieces(prose)?.iter().map(|piece| quote!(.then(&#piece))));
    }

    if template.values.len() > 0 { Err(template.error("a value has no `{}`")) } else { Ok(hint) }
}

struct Template {
    literal: LitStr,
    /// The values that no `{}` has taken yet.
    values: syn::punctuated::IntoIter<Expr>,
}

impl Template {
    fn command(&mut self, command: &str) -> Result<TokenStream> {
        let mut words = command.split(' ').peekable();
        let name = words.next();
        let argument = quote!(::litepost_core::Argument);

        let mut lists = Vec::new();
        while let Some(word) = words.next() {
            let is_value = |word: &&str| word.contains('{') && !word.starts_with("--") && !word.ends_with("..}");
            lists.push(if let Some(list) = word.strip_prefix('{').and_then(|word| word.strip_suffix("..}")) {
                let list = self.value(list)?;
                quote!(#list.iter().cloned())
            } else if let Some((flag, value)) = word.split_once('=').filter(|(flag, _)| flag.starts_with("--")) {
                let (flag, value) = (self.string(flag)?, self.string(value)?);
                quote!([#argument::Joined(#flag, #value)])
            } else if let Some(value) = words.next_if(|next| word.starts_with("--") && is_value(next)) {
                let value = self.string(value)?;
                quote!([#argument::option(#word, #value)])
            } else if is_value(&word) {
                let value = self.string(word)?;
                quote!([#argument::Value(#value)])
            } else {
                quote!([#argument::word(#word)])
            });
        }
        Ok(quote!(.then_command(#name, ::core::iter::empty()#(.chain(#lists))*)))
    }

    /// An expression for `text` with its values filled in.
    fn string(&mut self, text: &str) -> Result<TokenStream> {
        let pieces = self.pieces(text)?;
        let format = "{}".repeat(pieces.len());
        Ok(quote!(::std::format!(#format, #(#pieces),*)))
    }

    /// An expression for each value in `text`, and for the text around them.
    fn pieces(&mut self, mut text: &str) -> Result<Vec<TokenStream>> {
        let mut pieces = Vec::new();
        while let Some((before, rest)) = text.split_once('{') {
            let (name, after) = rest.split_once('}').ok_or_else(|| self.error("a `}` is missing"))?;
            pieces.extend((!before.is_empty()).then(|| quote!(#before)));
            pieces.push(self.value(name)?);
            text = after;
        }
        pieces.extend((!text.is_empty()).then(|| quote!(#text)));
        Ok(pieces)
    }

    fn value(&mut self, name: &str) -> Result<TokenStream> {
        if name.is_empty() {
            let value = self.values.next().ok_or_else(|| self.error("a `{}` has no value"))?;
            return Ok(quote!((#value)));
        }

        let mut variable: Ident = syn::parse_str(name).map_err(|_| self.error("braces must hold a name or nothing"))?;
        variable.set_span(self.literal.span());
        Ok(quote!(#variable))
    }

    fn error(&self, message: &str) -> Error {
        Error::new(self.literal.span(), message)
    }
}
