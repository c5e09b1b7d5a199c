local JOURNAL_REALM = '\031journal'
local subscriber_counts = {}
local function has_subscribers(topic, is_cluster)
  if not subscriber_counts[topic] then
    subscriber_counts[topic] = redis.call('PUBSUB', is_cluster and 'SHARDNUMSUB' or 'NUMSUB', topic)[2]
  end
  return subscriber_counts[topic] > 0
end
-- Return the wanted names and patterns that match the name in a binary frame. A beginning that has a wildcard, such as
-- `a.*.`, is continued only if it is wanted with NUL appended. Otherwise the work would double with each segment.
local function match_filters(frame, is_wanted)
  local NAME_LENGTH_POSITION, HEADER_BYTES = 9, 12
  local name = string.sub(frame, HEADER_BYTES + 1, HEADER_BYTES + string.byte(frame, NAME_LENGTH_POSITION))
  local matches, beginnings, literal = {}, {''}, ''
  local function match(filter)
    if is_wanted(filter) then matches[#matches + 1] = filter end
  end
  for segment in string.gmatch(name, '[^.]*%.') do
    literal = literal .. segment
    local longer = {}
    for _, beginning in ipairs(beginnings) do
      match(beginning .. '**')
      local exact, wildcard = beginning .. segment, beginning .. '*.'
      if exact == literal or is_wanted(exact .. '\0') then longer[#longer + 1] = exact end
      if is_wanted(wildcard .. '\0') then longer[#longer + 1] = wildcard end
    end
    beginnings = longer
  end
  for _, beginning in ipairs(beginnings) do
    match(beginning .. '**')
    match(beginning .. '*')
    match(beginning .. string.sub(name, #literal + 1))
  end
  return matches
end
