//! Implements `Send` and `Sync` for a struct all of whose fields have them.
//!
//! Rustc does not cache this proof for a type that contains a trait object. It repeats it, through all fields of all
//! fields, for every future that refers to the broker. An explicit implementation ends that search at once.

use syn::{File, ItemStruct, parse_quote};

pub(crate) fn implement(item: &ItemStruct) -> File {
    let name = &item.ident;
    let fields = item.fields.iter().map(|field| &field.ty);
    parse_quote! {
        const _: () = {
            const fn check<T: ?Sized + Send + Sync>() {}
            #(check::<#fields>();)*
        };
        // SAFETY: The constant above compiles only if every field is `Send` and `Sync`, which is rustc's own rule.
        unsafe impl Send for #name {}
        unsafe impl Sync for #name {}
    }
}

#[cfg(test)]
mod tests {
    use quote::ToTokens;

    use super::*;

    #[test]
    fn every_field_is_checked() {
        let code = implement(&parse_quote! { struct Shared { count: Rc<u8>, name: String } });
        let code = code.to_token_stream().to_string().replace(' ', "");
        assert!(code.contains("check::<Rc<u8>>();check::<String>();"), "{code}");
    }
}
