//! A replacement for `#[tonic::async_trait]` that compiles faster.
//!
//! The methods of an `async_trait` have `where` clauses, and rustc does not share trait proofs between such functions.
//! It therefore proves again for each method that every future that the method awaits is `Send`. This attribute moves
//! the bodies to inherent methods without `where` clauses, which share those proofs.
#![forbid(unsafe_code)]

use proc_macro::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, Path, ReturnType, TypePath, parse_macro_input, parse_quote};

/// Implements a service trait that tonic has generated. Each method must be `async fn name(&self, request) -> Reply`.
#[proc_macro_attribute]
pub fn implement(_: TokenStream, input: TokenStream) -> TokenStream {
    expand(parse_macro_input!(input as ItemImpl)).unwrap_or_else(|error| error.into_compile_error().into())
}

fn expand(mut service: ItemImpl) -> syn::Result<TokenStream> {
    let Some((service_trait, _)) = service.trait_.clone() else {
        return Err(syn::Error::new_spanned(&service.self_ty, "expected the implementation of a service trait"));
    };
    let associated_types = service.items.iter().filter_map(|item| match item {
        ImplItem::Type(associated) => Some(associated.ident.clone()),
        _ => None,
    });
    let mut qualifier = Qualifier { service_trait: &service_trait, associated_types: associated_types.collect() };

    let mut inherent_methods = Vec::new();
    for item in &mut service.items {
        if let ImplItem::Fn(method) = item {
            qualifier.visit_impl_item_fn_mut(method);
            inherent_methods.push(move_body(&service_trait, method)?);
        }
    }
    let service_type = &service.self_ty;
    Ok(quote!(#service impl #service_type { #(#inherent_methods)* }).into())
}

/// Turns `method` into a call of the inherent methods that are returned.
fn move_body(service_trait: &Path, method: &mut ImplItemFn) -> syn::Result<impl ToTokens + use<>> {
    let mut body = method.clone();
    let inputs: Vec<&FnArg> = body.sig.inputs.iter().collect();
    let ([FnArg::Receiver(_), FnArg::Typed(request)], ReturnType::Type(_, reply)) = (&inputs[..], &body.sig.output)
    else {
        return Err(syn::Error::new_spanned(&body.sig, "expected `async fn name(&self, request) -> Reply`"));
    };
    let (name, request, reply) = (body.sig.ident.clone(), request.ty.clone(), reply.clone());

    // One type can implement several services that have a method of the same name.
    let prefix = service_trait.segments.last().map(|segment| segment.ident.to_string().to_lowercase());
    body.sig.ident = format_ident!("grpc_{}_{}", prefix.unwrap_or_default(), name);
    let (unboxed, boxed) = (&body.sig.ident, format_ident!("boxed_{}", body.sig.ident));

    let future = quote!(::std::future::Future<Output = #reply> + Send);
    *method = parse_quote! {
        fn #name<'service, 'call>(&'service self, request: #request) -> ::std::pin::Pin<Box<dyn #future + 'call>>
        where
            'service: 'call,
            Self: 'call,
        {
            self.#boxed(request)
        }
    };
    Ok(quote! {
        #body

        fn #boxed(&self, request: #request) -> ::std::pin::Pin<Box<dyn #future + '_>> {
            Box::pin(self.#unboxed(request))
        }
    })
}

/// Rewrites `Self::LogsStream` as `<Self as Pods>::LogsStream`, as an inherent method requires.
struct Qualifier<'a> {
    service_trait: &'a Path,
    associated_types: Vec<Ident>,
}

impl VisitMut for Qualifier<'_> {
    fn visit_type_path_mut(&mut self, type_path: &mut TypePath) {
        let segments: Vec<&Ident> = type_path.path.segments.iter().map(|segment| &segment.ident).collect();
        match segments[..] {
            [first, name] if first == "Self" && self.associated_types.contains(name) => {
                let service_trait = self.service_trait;
                *type_path = parse_quote!(<Self as #service_trait>::#name);
            }
            _ => visit_mut::visit_type_path_mut(self, type_path),
        }
    }
}
