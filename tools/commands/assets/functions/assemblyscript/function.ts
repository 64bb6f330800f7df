// FUNCTION_NAME(100) matches messages whose JSON body has an "amount" of at least 100.

import { Message, Result } from "./ringmq";

// After a throw, or a `!` on null, the message is delivered.
export function filter(message: Message): Result {
  const least = message.argument(0)!.toNumber();
  if (isNaN(least)) throw new Error("the argument is not a number");
  const field = message.body()!.jsonField("amount");
  const amount = field ? field.toNumber() : NaN;
  if (isNaN(amount)) return Result.Unknown;
  return amount >= least ? Result.Match : Result.NoMatch;
}
