//! Converts quantities such as `250m` and `64Mi` to thousandths of a unit.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Returns a quantity in thousandths, rounded up. Invalid quantities count as 0.
pub(crate) fn quantity_to_milli(quantity: &Quantity) -> i128 {
    resources::values::quantity::ResourceQuantity::parse(&quantity.0)
        .map_or(0, |q| i128::from(q.milli_value()))
}
