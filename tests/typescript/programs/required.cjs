// Stands for a CommonJS dependency of `bundled.mjs`.

module.exports = { NotAcquired: require("holdfast-locks").NotAcquired };
