export default { test: { globalSetup: "./holdfast.setup.ts", restoreMocks: true } };
