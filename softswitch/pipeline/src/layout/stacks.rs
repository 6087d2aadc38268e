//! P4's header *stacks* (arrays of headers) and header *unions* (headers of which at most one is valid). In p4c's JSON,
//! each of their headers is listed as an ordinary one, and so has its slots (64-bit words) already. This file only
//! groups these headers. The compiler reads the groups after the headers, and later looks them up by name.
//!
//! A stack is a list of elements, with a slot for the index of the next element to extract. An element of a header
//! stack has one member; an element of a union stack has the union's members. Headers are referred to by their index in
//! `Layout::headers`. `context` is the name of the JSON's object that an error is reported for.

use std::collections::HashMap;

use serde_json::Value;

use super::{Field, Layout};
use crate::error::LoadError;
use crate::json;

/// Maximum elements of a stack.
const MAX_ELEMENTS: usize = 512;

/// A stack of headers or unions.
#[derive(Debug, Clone)]
pub(crate) struct Stack {
    /// The headers of each element.
    pub elements: Vec<Box<[usize]>>,
    /// The index of the next element to extract.
    pub next: Field,
}

/// Stacks and unions by their names in the JSON.
#[derive(Debug, Default)]
pub(super) struct StackNames {
    /// The index of each stack of headers.
    header_stacks: HashMap<String, usize>,
    /// The index of each stack of unions.
    union_stacks: HashMap<String, usize>,
    /// The headers of each union.
    unions: HashMap<String, Box<[usize]>>,
    /// The names of the members of each union type.
    union_type_members: HashMap<String, Vec<String>>,
    /// The union type of each union stack.
    union_stack_types: HashMap<String, String>,
}

impl Layout {
    /// Reads `header_stacks`, `header_union_types`, `header_unions` and `header_union_stacks`.
    pub(super) fn read_stacks_and_unions(&mut self, root: &Value) -> Result<(), LoadError> {
        for stack in json::list_or_empty(root, "header_stacks", "program")? {
            self.read_header_stack(stack)?;
        }
        for union_type in json::list_or_empty(root, "header_union_types", "program")? {
            self.read_union_type(union_type)?;
        }

        let mut unions_by_id = HashMap::new();
        for union in json::list_or_empty(root, "header_unions", "program")? {
            let name = json::text(union, "name", "header union")?;
            let context = format!("header union {name}");
            let members = self.read_header_ids(union, &context)?;
            self.link_union_members(&members);
            unions_by_id.insert(json::number(union, "id", &context)?, members.clone());
            self.stack_names.unions.insert(name.to_owned(), members);
        }

        for stack in json::list_or_empty(root, "header_union_stacks", "program")? {
            self.read_union_stack(stack, &unions_by_id)?;
        }
        Ok(())
    }

    fn read_header_stack(&mut self, stack: &Value) -> Result<(), LoadError> {
        let name = json::text(stack, "name", "header stack")?;
        let context = format!("header stack {name}");
        let headers = self.read_header_ids(stack, &context)?;
        let elements = headers.iter().map(|header| Box::from([*header])).collect();
        let index = self.add_stack(elements, &context)?;
        self.stack_names.header_stacks.insert(name.to_owned(), index);
        Ok(())
    }

    fn read_union_type(&mut self, union_type: &Value) -> Result<(), LoadError> {
        let name = json::text(union_type, "name", "header union type")?;
        let context = format!("header union type {name}");
        let mut members = Vec::new();
        for member in json::list(union_type, "headers", &context)? {
            let (member_name, _header_type) = json::pair(member, &context)?;
            members.push(member_name.to_owned());
        }
        self.stack_names.union_type_members.insert(name.to_owned(), members);
        Ok(())
    }

    /// Tells each member of a union the validity slots of the others, because at most one member may be valid.
    fn link_union_members(&mut self, members: &[usize]) {
        for member in members {
            let others = members.iter().filter(|other| *other != member);
            self.headers[*member].sibling_validities = others.map(|other| self.headers[*other].valid).collect();
        }
    }

    fn read_union_stack(&mut self, stack: &Value, unions_by_id: &HashMap<u64, Box<[usize]>>) -> Result<(), LoadError> {
        let name = json::text(stack, "name", "header union stack")?;
        let context = format!("header union stack {name}");
        let mut elements = Vec::new();
        for id in json::list(stack, "header_union_ids", &context)? {
            let Some(members) = id.as_u64().and_then(|id| unions_by_id.get(&id)) else {
                return Err(LoadError::unknown("header union", id, &context));
            };
            elements.push(members.clone());
        }

        let index = self.add_stack(elements, &context)?;
        let union_type = json::text(stack, "union_type", &context)?;
        self.stack_names.union_stacks.insert(name.to_owned(), index);
        self.stack_names.union_stack_types.insert(name.to_owned(), union_type.to_owned());
        Ok(())
    }

    /// The headers that the `header_ids` of a stack or union refer to.
    fn read_header_ids(&self, group: &Value, context: &str) -> Result<Box<[usize]>, LoadError> {
        let mut headers = Vec::new();
        for id in json::list(group, "header_ids", context)? {
            let Some(header) = id.as_u64().and_then(|id| self.headers_by_id.get(&id)) else {
                return Err(LoadError::unknown("header", id, context));
            };
            headers.push(*header);
        }
        Ok(headers.into())
    }

    /// Adds a stack, and returns its index.
    fn add_stack(&mut self, elements: Vec<Box<[usize]>>, context: &str) -> Result<usize, LoadError> {
        let have_one_type = elements.windows(2).all(|pair| self.type_ids(&pair[0]) == self.type_ids(&pair[1]));
        if !(1..=MAX_ELEMENTS).contains(&elements.len()) || !have_one_type {
            return Err(LoadError::invalid(format!("its elements are not 1 to {MAX_ELEMENTS} of one type"), context));
        }

        let next = Field::standalone(self.alloc(1, context)?, 32);
        self.stacks.push(Stack { elements, next });
        Ok(self.stacks.len() - 1)
    }

    fn type_ids(&self, headers: &[usize]) -> Vec<usize> {
        headers.iter().map(|header| self.headers[*header].type_id).collect()
    }

    /// The index of the header stack `name`.
    pub(crate) fn header_stack(&self, name: &str, context: &str) -> Result<usize, LoadError> {
        let index = self.stack_names.header_stacks.get(name);
        index.copied().ok_or_else(|| LoadError::unknown("header stack", name, context))
    }

    /// The index of the union stack `name`.
    pub(crate) fn union_stack(&self, name: &str, context: &str) -> Result<usize, LoadError> {
        let index = self.stack_names.union_stacks.get(name);
        index.copied().ok_or_else(|| LoadError::unknown("header union stack", name, context))
    }

    /// The headers of the union `name`.
    pub(crate) fn header_union(&self, name: &str, context: &str) -> Result<&[usize], LoadError> {
        let members = self.stack_names.unions.get(name);
        members.map(Box::as_ref).ok_or_else(|| LoadError::unknown("header union", name, context))
    }

    /// The index of a member in the elements of a union stack.
    pub(crate) fn union_member(&self, stack: &str, member: &str, context: &str) -> Result<usize, LoadError> {
        let union_type = self.stack_names.union_stack_types.get(stack);
        let names = union_type.and_then(|union_type| self.stack_names.union_type_members.get(union_type));
        let index = names.and_then(|names| names.iter().position(|name| name == member));
        index.ok_or_else(|| LoadError::unknown("member of the union", member, context))
    }

    /// The header of a member in a stack's first element. It has the type of that member in all elements.
    pub(crate) fn first_header(&self, stack: usize, member: usize, context: &str) -> Result<usize, LoadError> {
        let header = self.stacks[stack].elements[0].get(member);
        header.copied().ok_or_else(|| LoadError::unknown("member of the union", member, context))
    }
}
