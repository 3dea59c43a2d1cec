"""Convert conversations to one model's text and tokens, and back. Start at ``templates.ConversationTemplate``.

A *chat template* is the Jinja program with which a tokenizer writes messages as text. Templates differ in many details,
and this package never looks them up by model name. It renders small test conversations (*probes*), and so learns the
text that a template puts around the contents (its *markup*).

From messages to tokens:
    templates           the class that the rest of the toolkit uses, and its warnings
    layouts             renders a conversation, and splits the text into context and responses
    tokenizing          text to token IDs, without control tokens from the contents

A tokenizer's chat template:
    markup              cached facts about the template, such as the tokens that end a turn
    probes              the test conversations that reveal those facts
    chat_renderer       prepares messages and calls for the template
    jinja_template      calls the template, with its settings and a fixed time

From tokens to text:
    sampled_responses   decodes a response, and parses its calls as a server would
    thoughts            separates a model's reasoning from its answer, in the markup of any model

Tools:
    tool_calls          calls and tools in messages, independent of any model
    json_schema         resolves and validates the tools' schemas
    tool_formats        writes tools as servers do, also for a template without tool support
    call_reading        finds the calls that a model meant, in any common format
    strict_calls        checks that a model has written those calls exactly as its template does
"""
