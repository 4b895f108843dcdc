//! Calls into the function libraries of `cel` and `kube-cel`, with their costs and the arguments that they cannot take.

use std::sync::LazyLock;

use kube_cel::KubeCelExt as _;
use kube_cel::cel::common::ast::{CallExpr, Expr};
use kube_cel::cel::{Context, ExecutionError, IdedExpr, Value};

/// Functions that the evaluator implements.
const NATIVE: &str = "bool contains dyn endsWith find findAll hasValue matches optional.none optional.of \
    optional.ofNonZeroValue or orValue size startsWith type value";

const IMPORTED: &str = "add asApproximateFloat asInteger base64.decode base64.encode bytes charAt cidr compareTo \
    containsCIDR containsIP distinct double duration family first flatten format format.byte format.date \
    format.datetime format.dns1035Label format.dns1035LabelPrefix format.dns1123Label format.dns1123LabelPrefix \
    format.dns1123Subdomain format.dns1123SubdomainPrefix format.labelValue format.named format.qualifiedName \
    format.uri format.uuid getDate getDayOfMonth getDayOfWeek getDayOfYear getEscapedPath getFullYear getHost \
    getHostname getHours getMilliseconds getMinutes getMonth getPort getQuery getScheme getSeconds indexOf int ip \
    ip.isCanonical isCIDR isGlobalUnicast isGreaterThan isIP isInteger isLessThan isLinkLocalMulticast \
    isLinkLocalUnicast isLoopback isQuantity isSemver isSorted isURL isUnspecified join last lastIndexOf lists.range \
    lowerAscii major masked max min minor patch prefixLength quantity replace reverse semver sets.contains \
    sets.equivalent sets.intersects sign slice sort split string strings.quote sub substring sum timestamp trim uint \
    upperAscii url validate";

/// The longest duration or quantity.
const MAX_AMOUNT_BYTES: usize = 64;

/// Every function that a rule can call.
pub(super) fn all() -> impl Iterator<Item = &'static str> {
    NATIVE.split(' ').chain(IMPORTED.split(' '))
}

pub(super) fn find(name: &str) -> Option<&'static str> {
    all().find(|known| *known == name)
}

pub(super) fn is_native(name: &str) -> bool {
    NATIVE.split(' ').any(|native| native == name)
}

/// The cost of a call beyond reading its target and arguments once, which cost `sizes`.
pub(super) fn cost(function: &str, values: &[Value], sizes: &[u64]) -> u64 {
    let first = sizes.first().copied().unwrap_or(0);
    let others: u64 = sizes.iter().skip(1).sum();
    match (function, values) {
        // The library ignores surplus arguments.
        ("lists.range", [Value::Int(length), ..]) => length.unsigned_abs(),
        ("split", [Value::String(text), ..]) => text.len() as u64,
        ("replace", [Value::String(text), _, Value::String(to), ..]) => {
            (text.len() as u64 + 1) * (to.len() as u64) / 10
        }
        ("distinct", _) => first * first,
        ("sort", _) => first * u64::from(first.max(1).ilog2()),
        ("join" | "indexOf" | "lastIndexOf" | "sets.contains" | "sets.equivalent" | "sets.intersects", _) => {
            first * others
        }
        ("format", _) => 10 * others,
        _ => 0,
    }
}

/// Why the library would panic or overflow on these values.
fn refusal(function: &str, values: &[&Value]) -> Option<&'static str> {
    match (function, values) {
        ("duration" | "quantity" | "isQuantity", [Value::String(text), ..]) if text.len() > MAX_AMOUNT_BYTES => {
            Some("the value is too long")
        }
        ("quantity" | "isQuantity", [Value::String(text), ..]) => {
            let exponent = text.trim().rsplit_once(['e', 'E']).and_then(|(_, exponent)| exponent.parse::<i64>().ok());
            exponent.is_some_and(|exponent| !(-9..=18).contains(&exponent)).then_some("the exponent is out of range")
        }
        ("validate", [_, Value::String(text), ..]) if !text.is_ascii() => Some("the value is not ASCII"),
        ("format", [Value::String(template), ..]) => {
            let digits = |rest: &str| rest.bytes().take_while(u8::is_ascii_digit).count();
            template.split("%.").skip(1).any(|rest| digits(rest) > 2).then_some("the precision is above 99")
        }
        ("sum", [Value::List(items), ..]) => {
            let fits = items.iter().try_fold((0_i64, 0_u64), |(signed, unsigned), item| match item {
                Value::Int(n) => Some((signed.checked_add(*n)?, unsigned)),
                Value::UInt(n) => Some((signed, unsigned.checked_add(*n)?)),
                _ => Some((signed, unsigned)),
            });
            fits.is_none().then_some("the sum overflows")
        }
        ("sort", [Value::List(items), ..]) => {
            let comparable = |item: &Value| {
                std::mem::discriminant(item) == std::mem::discriminant(&items[0]) && item.partial_cmp(item).is_some()
            };
            (!items.iter().all(comparable)).then_some("the items are not comparable")
        }
        _ => None,
    }
}

/// Calls an imported function.
pub(super) fn call(function: &str, target: Option<Value>, args: Vec<Value>) -> Result<Value, ExecutionError> {
    static LIBRARY: LazyLock<Context<'static>> = LazyLock::new(|| Context::default().with_all());
    if let Some(why) = refusal(function, &target.iter().chain(&args).collect::<Vec<_>>()) {
        return match function {
            "isQuantity" => Ok(Value::Bool(false)),
            "validate" => Ok(super::eval::optional(Some(vec![Value::from(why)].into()))),
            _ => Err(ExecutionError::function_error(function, why)),
        };
    }
    let mut scope = LIBRARY.new_inner_scope();
    let mut count = 0;
    let mut bind = |value: Value| {
        count += 1;
        let name = format!("v{count}");
        scope.add_variable_from_value(name.as_str(), value);
        IdedExpr { id: count, expr: Expr::Ident(name) }
    };
    let target = target.map(&mut bind).map(Box::new);
    let call = CallExpr { func_name: function.to_owned(), target, args: args.into_iter().map(bind).collect() };
    scope.resolve(&IdedExpr { id: 0, expr: Expr::Call(call) })
}
