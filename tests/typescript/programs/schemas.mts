// Only type-checked: the types that openapi-typescript generates from openapi.yaml are usable, and have the client's fields.

import type { components } from "./api.mjs";
import type * as wire from "./node_modules/holdfast-locks/dist/wire.js";

type Schemas = components["schemas"];

export const minimal: Schemas["AcquireRequest"] = { key: "a", ttl_ms: 1000 };
export const attempt: Schemas["AcquireRequest"] = { key: "a", ttl_ms: 1000, attempt: { digest: "d" } };
export const top: Schemas["ReadTopRequest"] = {};
// @ts-expect-error: a session needs a TTL.
export const incomplete: Schemas["OpenRequest"] = { owner: "a" };

type Fields<Schema, Names extends keyof Schema> = Pick<Schema, Names>;

export const grant = (sent: Fields<Schemas["Grant"], keyof wire.Grant>): wire.Grant => sent;
export const renewed = (sent: Fields<Schemas["Renewed"], keyof wire.Renewed>): wire.Renewed => sent;
export const problem = (sent: Fields<Schemas["Problem"], keyof wire.Problem>): wire.Problem => sent;
