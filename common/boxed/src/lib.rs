//! Implements the attribute `magnetar_common::boxed` and the derive `magnetar_common::ThreadSafe`. Both shorten the build.
//!
//! The crates `async-recursion` and `async-trait` give each reference a lifetime of its own, and relate those in a
//! `where` clause. Under such a clause, rustc does not cache its proofs that types are `Send` and `Sync`, which took up to
//! 17 seconds for one function of the broker. `boxed` uses a single lifetime, and so needs no clause.

mod thread_safe;

use proc_macro::TokenStream;
use quote::ToTokens;
use syn::visit_mut::{self, VisitMut};
use syn::{
    ItemFn, ItemStruct, Lifetime, ParenthesizedGenericArguments, ReceiverKind, ReturnType, Type,
    TypeReference, parse_macro_input, parse_quote,
};

#[proc_macro_attribute]
pub fn boxed(_arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut function = parse_macro_input!(item as ItemFn);
    box_future(&mut function);
    function.into_token_stream().into()
}

/// Proves once that a large struct is `Send` and `Sync`, and fails to compile if it is not.
#[proc_macro_derive(ThreadSafe)]
pub fn derive_thread_safe(item: TokenStream) -> TokenStream {
    thread_safe::implement(&parse_macro_input!(item as ItemStruct)).into_token_stream().into()
}

fn box_future(function: &mut ItemFn) {
    let signature = &mut function.sig;
    let mut borrows = Borrows { is_found: false };
    for input in &mut signature.inputs {
        borrows.visit_fn_arg_mut(input);
    }
    let mut lifetime: Lifetime = parse_quote!('static);
    if borrows.is_found {
        lifetime = borrows.lifetime();
        signature.generics.params.insert(0, parse_quote!(#lifetime));
    }
    let output: Type = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => Type::clone(output),
    };
    signature.asyncness = None;
    signature.output = parse_quote!(-> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + #lifetime>>);
    let body = &function.block;
    function.block = parse_quote!({ Box::pin(async move #body) });
}

/// Gives every elided lifetime in the parameters the same name.
struct Borrows {
    is_found: bool,
}

impl Borrows {
    fn lifetime(&mut self) -> Lifetime {
        self.is_found = true;
        parse_quote!('call)
    }
}

impl VisitMut for Borrows {
    fn visit_receiver_kind_mut(&mut self, receiver: &mut ReceiverKind) {
        if let ReceiverKind::Reference(_, lifetime, _) = receiver {
            lifetime.get_or_insert_with(|| self.lifetime());
        }
        visit_mut::visit_receiver_kind_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(|| self.lifetime());
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = self.lifetime();
        }
    }

    // The references in `Fn(&T)` belong to each call of that closure.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut ParenthesizedGenericArguments) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signature_of(mut function: ItemFn) -> String {
        box_future(&mut function);
        function.sig.to_token_stream().to_string().replace(' ', "")
    }

    #[test]
    fn all_borrows_share_one_lifetime_without_a_where_clause() {
        let signature =
            signature_of(parse_quote! { async fn f(&self, a: Option<&A<'_>>, b: &dyn Fn(&B)) {} });
        assert!(
            signature.starts_with("fnf<'call>(&'callself,a:Option<&'callA<'call>>,b:&'calldynFn(&B))"),
            "{signature}"
        );
        assert!(signature.ends_with("+'call>>"), "{signature}");
    }

    #[test]
    fn a_function_that_borrows_nothing_returns_a_static_future() {
        let signature = signature_of(parse_quote! { async fn f(self, name: &'static str) {} });
        assert!(signature.ends_with("+'static>>"), "{signature}");
    }
}
