//! The macro by which a server declares each of its settings once.

/// Declares a struct of settings with its `Default`, and beside it the constant `KEYS`.
///
/// After `pub struct Name;`, a setting is `name: Type = default;`, or `name: Type as Format = default;`
/// with a [`SettingFormat`](crate::settings::SettingFormat). Its doc comment is the help text.
#[macro_export]
macro_rules! settings {
    (
        $(#[$attribute:meta])*
        pub struct $config:ident;

        $($(#[doc = $about:literal])+ $name:ident: $type:ty $(as $format:ty)? = $default:expr;)*
    ) => {
        $(#[$attribute])*
        pub struct $config {
            $($(#[doc = $about])+ pub $name: $type,)*
        }

        impl Default for $config {
            fn default() -> $config {
                $config { $($name: $default,)* }
            }
        }

        pub(crate) const KEYS: &[$crate::settings::SettingKey<$config>] = &[$($crate::settings::SettingKey {
            name: stringify!($name),
            about: concat!($($about),+).trim_ascii(),
            set: |config, text| {
                config.$name = $crate::settings!(@parse $type $(as $format)?)(text)?;
                Ok(())
            },
            show: |config| $crate::settings!(@show $type $(as $format)?)(&config.$name),
            ambiguity: $crate::settings!(@ambiguity $type $(as $format)?),
        },)*];
    };
    (@$function:ident $type:ty) => {
        $crate::settings!(@$function $type as $crate::settings::DefaultFormat)
    };
    (@$function:ident $type:ty as $format:ty) => {
        <$format as $crate::settings::SettingFormat<$type>>::$function
    };
}
